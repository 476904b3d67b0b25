"""Initial weights (--init): read them, match them with the model, and copy each stage's part.

    FILE           safetensors, a torch state dict (read without running code) or MXNet's .params, detected by content
    FOLDER/        as save_pretrained writes it (config.json and one or several weight files), or a --checkpoint folder
    OWNER/MODEL    a save_pretrained folder on Hugging Face's hub

`weight_matching.py` finds a reader for each tensor of any model. Where the model has memory, the values are copied
into it. A model on the meta device keeps the readers, and its blocks use them when they are built.

A file with different values under the names of one tied parameter is refused; on the meta device, the first value is
taken with a warning. A run that resumes a checkpoint takes only the frozen weights from --init.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from pipeline.checkpointing.weight_conversion import transformers_model_in
from pipeline.checkpointing.weight_files import Source as Source
from pipeline.checkpointing.weight_files import checkpoint_at, open_files
from pipeline.checkpointing.weight_matching import Match, ModelState, match
from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.models.layered import LayeredModel
from pipeline.models.libraries import is_diffusers_model
from pipeline.models.origins import Loaded, StoredTensor, finish_loading
from pipeline.models.quantised import VALUE, quantised_layers
from pipeline.models.replay.adapters import DerivedValues, adapters_of
from pipeline.models.replay.blocks import instance_of
from pipeline.models.replay.cut import CutModel
from pipeline.models.replay.meta import Stored
from pipeline.models.replay.units import named_state
from pipeline.models.tensor_subclasses import dequantised, is_wrapper
from pipeline.stage.rng import GENERATOR_LOCK
from pipeline.stage.stage import Stage
from pipeline.stage.state_dict import Modules, find_homes
from pipeline.stage.weights import parameter_refs

logger = get_logger(__name__)

UNUSED_ALIAS = "cls.predictions.bias"  # takes no part in BERT's forward; in an untied BERT it differs from decoder.bias
WORD_EMBEDDINGS = "word_embeddings.weight"
BY_TOKEN = (WORD_EMBEDDINGS, "predictions.decoder.weight", "predictions.decoder.bias", "predictions.bias")  # in BERT
UNLIKE_MXNET = ("mxnet-inception-v3", "mxnet-mobilenetv2")  # built from torchvision's layers, which are not MXNet's
UNRELATED = 0.1  # a weight and its quantised form have a far higher cosine similarity than this, even in two bits
SHOWN = 4  # most names that a message lists per group
SOME_CLASSES = (
    "to evaluate on images of only some classes, set --data to a directory with just the validation images, such as "
    "DIR/val, and list all the weights' classes in DIR/LOC_synset_mapping.txt"
)


def open_source(path: str | Path, config: Mapping[str, Any] | None = None) -> Source:
    """Open a checkpoint, or else what `open_files` opens; raises `UserError` as `open_files` does."""
    directory = checkpoint_at(path)
    if directory is None:
        return open_files(path, config)
    from pipeline.checkpointing import dcp  # slow to import

    return dcp.weight_reader(directory)


# --- what must fit


def _first_block_of_head(matched: Match, model: LayeredModel, blocks: Mapping[str, int]) -> int:
    """Return the index of the first block that --init-partial may leave freshly initialised.

    If a model declares no head, its last block with weights is the head. If that block does not fit, the blocks
    directly before it in which no tensor fits belong to the head, too.
    """
    if model.head or not blocks:
        return len(model.blocks) - model.head
    last = max(blocks.values())
    if all(blocks[name] != last for name in (*matched.missing, *matched.other_size)):
        return last
    earlier_fitting = [blocks[name] for name in matched.found if blocks[name] < last]
    if not earlier_fitting:
        return last
    return max(earlier_fitting) + 1


def _with_vocabulary_of(model: LayeredModel, source: Source, *, partial: bool) -> tuple[Source, str]:
    """Return a BERT's weights with rows for the tokens that the built-in `model` adds, and a phrase for the log.

    A new row is the mean of the stored rows, around which transformers' `resize_token_embeddings` draws it.
    """
    sizes = [shape[0] for name, shape in source.shapes.items() if name.endswith(WORD_EMBEDDINGS)]
    if isinstance(model, CutModel) or model.config.get("model_type") != "bert" or not sizes:
        return source, ""
    tokens = model.config.get("vocab_size", sizes[0])
    added = tokens - sizes[0]
    if added == 0:
        return source, ""
    if added < 0 or not partial:
        remedy = f'pass a --bert-config with "vocab_size": {sizes[0]}'
        if added > 0:
            remedy += ", or --init-partial to keep their embeddings and add new ones"
        raise UserError(f"--init {source.where} has {sizes[0]} tokens, but {model.name} has {tokens}; {remedy}")
    grown = {name: torch.Size([tokens, *shape[1:]]) for name, shape in source.shapes.items() if name.endswith(BY_TOKEN)}

    def read(name: str) -> Tensor:
        stored = source.read(name)
        if name not in grown:
            return stored
        return torch.cat([stored, stored.mean(0).expand(tokens - len(stored), *stored.shape[1:])])

    return replace(source, shapes={**source.shapes, **grown}, read=read), f"; new embeddings for {added} tokens"


def check_initial_weights(
    model: LayeredModel, source: Source, *, partial: bool, evaluates: bool = False
) -> tuple[Stored, str]:
    """Return the readers for a model whose own values are all to be replaced, and a log line about them.

    Raises:
        UserError: a tensor does not fit; with `partial`, only if it is outside the head, or if no tensor fits.
    """
    source, new_tokens = _with_vocabulary_of(model, source, partial=partial)
    state = ModelState.of(model)
    matched = match(state, source)
    if source.format == "mxnet" and model.name in UNLIKE_MXNET and not matched.found:
        raise UserError(
            f"--init {source.where}: weights trained by MXNet cannot be loaded into {model.name}, which has "
            "torchvision's layers; pass weights that torchvision or heturun wrote, or train from scratch"
        )
    blocks = {name: block for name, block in state.blocks.items() if name in state.tensors or name in matched.found}
    first_of_head = _first_block_of_head(matched, model, blocks) if matched.found else len(model.blocks)
    body = [name for name in (*matched.missing, *matched.other_size) if blocks[name] < first_of_head]
    # Published weights often have the heads of other tasks, which `from_pretrained` skips too.
    may_skip = partial
    if state.module is not None:
        may_skip |= transformers_model_in(state.module) is not None
        may_skip |= any(map(is_diffusers_model, state.module.modules()))
    problems = {
        "missing": [name for name in matched.missing if not partial or name in body],
        "of a different size": [name for name in matched.other_size if not partial or name in body],
        "superfluous": [] if may_skip and matched.found else matched.superfluous,
    }
    phrases = _listed(problems)
    if phrases:
        first_shapes = list(matched.other_size.values())[:1]
        if partial or body:
            phrases += first_shapes
        elif evaluates and matched.other_size:  # a fresh head would be of no use
            phrases += [*first_shapes, SOME_CLASSES]
        elif len(model.blocks) == 1:  # the model's head cannot be told from its body
            phrases += [*first_shapes, "if only the head differs, pass --init-partial to skip it"]
        else:
            phrases.append("pass --init-partial to skip the head")
        raise UserError(f"--init {source.where} does not fit {model.name}: {'; '.join(phrases)}")
    for copies in _stored_ties(state, matched).values():
        difference = _tie_difference(copies, model.name)
        if difference:
            raise UserError(f"--init {source.where}: {difference}; pass --untied, or remove the tie in your own model")
    line = _describe(matched, source, left_out="newly initialised head")
    return _without_wrappers(state, matched.found), line + new_tokens


def find_initial_weights(model: nn.Module, source: Source, *, partial: bool) -> tuple[Stored, str]:
    """Return the readers for a module that keeps what the source lacks, and a log line. No parameter is read.

    Stored values for which the module has no tensor of that shape, such as extra state, are loaded at once.

    Raises:
        UserError: the source has none of the module's tensors; or, unless `partial`, has one with another shape.
    """
    state = ModelState.of(model)
    matched = match(state, source)
    for name, shapes in matched.other_size.items():
        if not partial or state.tensors[name].is_meta:
            raise UserError(
                f"init={source.where!r}: {shapes}; build the model with the config of those weights, or initialise a "
                "new head and add init_partial=True"
            )
    if not matched.found:
        raise UserError(
            f"init={source.where!r} has none of the model's tensors: it has names like {next(iter(source.shapes))}, "
            f"but the model has names like {next(iter(state.tensors), 'none')}; use weights that were saved from such "
            "a model"
        )
    stored = _without_wrappers(state, matched.found)
    for name, copies in _stored_ties(state, matched).items():
        stored[name] = _compared_when_read(copies, state.name)
    for name, home in sorted(find_homes([("", model)]).items(), key=lambda item: item[1].is_extra):
        if name in state.flexible and name in stored:
            value = stored[name].value()
            if home.buffer is None or home.buffer.shape != value.shape:
                home.write(value, torch.device("cpu"))
    stored = {name: stored[name] for name, _ in named_state(model) if name in stored}
    return stored, _describe(matched, source, left_out="not in the file")


def _describe(matched: Match, source: Source, *, left_out: str) -> str:
    count = len({stored.name for stored in matched.found.values()})
    notes = _listed({left_out: matched.left_out, "not used": matched.superfluous})
    return "; ".join([f"initial weights from {source.where}: {count} tensors", *notes])


def _listed(groups: Mapping[str, list[str]]) -> list[str]:
    """Return a phrase for each group of names that is not empty."""
    phrases = []
    for title, names in groups.items():
        if names:
            more = f" and {len(names) - SHOWN} more" if len(names) > SHOWN else ""
            phrases.append(f"{title}: {', '.join(names[:SHOWN])}{more}")
    return phrases


def _without_wrappers(state: ModelState, stored: Stored) -> dict[str, StoredTensor]:
    """Leave out tensor subclasses, such as torchao's weights, which cannot take a plain tensor's values.

    Raises:
        UserError: the first of these matrices evidently was not quantised from the stored one.
    """
    tensors = state.tensors if state.module is None else dict(named_state(state.module))
    wrappers = [name for name in stored if is_wrapper(tensors.get(name))]
    first = next((name for name in wrappers if tensors[name].dim() == 2 and not tensors[name].is_meta), None)
    if first is not None and _are_unrelated(tensors[first], stored[first].value()):
        raise UserError(
            f"init= cannot replace {first}, which the script has quantised from other values; load the weights before "
            "quantising"
        )
    for phrase in _listed({"init= does not replace weights that the script has quantised": wrappers}):
        logger.warning(f"warning: {phrase}; load them before quantising")
    return {name: tensor for name, tensor in stored.items() if name not in wrappers}


def _are_unrelated(quantised: Tensor, stored: Tensor) -> bool:
    if quantised.shape != stored.shape or not stored.is_floating_point() or not stored.float().any():
        return False
    try:
        weight = dequantised(quantised.detach())
    except Exception:  # a format may have no kernel for this device; the caller then only warns
        return False
    return bool(torch.cosine_similarity(weight.cpu().float().flatten(), stored.float().flatten(), dim=0) < UNRELATED)


def _stored_ties(state: ModelState, matched: Match) -> dict[str, list[StoredTensor]]:
    """Return the copies of each tied parameter that is stored more than once, by its first name."""
    ties = {}
    for group in state.ties:
        names = [name for name in group if name in matched.found and name != UNUSED_ALIAS]
        copies = {matched.found[name].name: matched.found[name] for name in names}
        if len(copies) > 1:
            ties[names[0]] = list(copies.values())
    return ties


def _tie_difference(copies: list[StoredTensor], model_name: str) -> str:
    first, *others = copies
    for other in others:
        if not torch.equal(first.value(), other.value()):
            return f"{first.name} and {other.name} differ, but {model_name} ties them"
    return ""


def _compared_when_read(copies: list[StoredTensor], model_name: str) -> StoredTensor:
    """Return the first copy of a tied parameter; only a stage that reads it compares it with the other copies."""

    def read(name: str) -> Tensor:
        difference = _tie_difference(copies, model_name)
        if difference:
            logger.warning(f"warning: init=: {difference}, so both get the first value; untie them to keep both values")
        return copies[0].read(name)

    return StoredTensor(copies[0].origin, read)


# --- copying into a model that has memory


def load_initial_weights(
    live: Mapping[str, Tensor],
    model: LayeredModel,
    source: Source,
    *,
    partial: bool,
    evaluates: bool = False,
    stage: Stage | None = None,
    before_copy: Callable[[], object] = lambda: None,
) -> str:
    """Copy into a stage's `live` tensors ('model.NAME') what the source has for them; return a log line.

    Args:
        partial: whether a head may be left as it is.
        evaluates: whether the run only validates on the images of --data, which changes an error's advice.
        stage: if given, it restores the buffers and the extra state itself, which may change their shapes.
        before_copy: called once the model's own values are no longer needed.

    Raises:
        UserError: the source does not fit the model; the same on every stage.
    """
    modules = () if stage is None else stage.modules
    instance = instance_of(module for _, module in modules)
    with GENERATOR_LOCK:
        stored, line = check_initial_weights(model, source, partial=partial, evaluates=evaluates)
        derived = DerivedValues([]) if instance is None else _derived_values(instance.model, stored)
    before_copy()
    homes = {} if stage is None else stage.state.homes()
    targets = {name.removeprefix("model."): tensor for name, tensor in live.items() if name not in homes}
    loaded = _copy(stored, targets, modules)
    with GENERATOR_LOCK:
        derived.update()
    if stage is not None:
        stage.state.restore(
            {f"model.{name}": reader.value() for name, reader in stored.items() if f"model.{name}" in homes}
        )
        frozen = {name for name, _, parameter in parameter_refs(modules) if not parameter.requires_grad}
        frozen |= {tie.owner_name for tie in stage.tied.ties if tie.frozen}
        for name, record in loaded.items():
            if name in frozen and record.origin.source:
                stage.origins.loaded[name] = record
    return line


def fill_module(model: nn.Module, stored: Stored) -> None:
    """Copy the result of `find_initial_weights` into a whole module."""
    derived = _derived_values(model, stored)
    _copy(stored, dict(named_state(model)), [("", model)])
    derived.update()


def _derived_values(model: nn.Module, stored: Stored) -> DerivedValues:
    replaced = {id(tensor) for name, tensor in named_state(model) if name in stored}
    return DerivedValues([adapter for adapter in adapters_of(model) if adapter.loses_its_base(replaced)])


def _copy(stored: Stored, targets: Mapping[str, Tensor], modules: Modules) -> dict[str, Loaded]:
    """Copy the stored values into their targets, quantising as the targets' layers do; return the origins."""
    layers = {f"{prefix}{path}weight": layer for prefix, module in modules for path, layer in quantised_layers(module)}
    loaded = {}
    for name, target in targets.items():
        if name in stored:
            entries, origin = stored[name].origin.fetch(stored[name].read, target.device)
            target.detach().copy_(entries[VALUE])
            loaded[name] = finish_loading(layers.get(name), entries, origin)
    return loaded
