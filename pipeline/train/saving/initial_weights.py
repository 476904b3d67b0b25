"""The record of what a run began from: the weights of `init=`, or else the files of its pretrained model.

The record is a checksum of a sample of the files' tensors, so it depends on neither their path nor
on a head that the script has added. Nothing is downloaded for a pretrained model.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor, nn

from pipeline.checkpointing.directory import checkpoints
from pipeline.checkpointing.pretrained import open_source
from pipeline.core.startup import report_progress
from pipeline.errors import UserError
from pipeline.models.checksums import checksum
from pipeline.models.layered import LayeredModel
from pipeline.models.replay.cut import CutModel
from pipeline.stage.weight_average import AVERAGE

OWN_WEIGHTS = "none"  # the record of a run whose model was built by its program
WITHOUT_INIT = ""  # in older checkpoints: no init=, but perhaps a pretrained model
COMPARED_VALUES = 1 << 24
PROOF_TENSORS = 32  # most of this many tensors of the files must be in a model that was loaded from them


class InitialWeights(NamedTuple):
    """Where a run's initial weights are, and their record; None if they cannot be read.

    Attributes:
        place: what the user has named; "" if the program builds the weights.
        files: the file or directory that was read.
        model: the model that has loaded them, unless `init=` names them.
    """

    record: str | None = OWN_WEIGHTS
    place: str = ""
    files: str = ""
    model: nn.Module | None = None

    @property
    def known_record(self) -> str | None:
        """The record, if it is that of files."""
        return self.record if self.place else None

    def differ_from(self, stored: str | None) -> bool:
        """Return whether a run with the record `stored` is known to have begun from other weights."""
        is_unknown = stored is None or (stored == WITHOUT_INIT and self.model is not None)
        return not is_unknown and self.known_record not in (None, stored)

    def are_result_of(self, folder: Path) -> bool:
        """Return whether a checkpoint of the run in `folder` has these weights, as when a script exports over them."""
        from pipeline.checkpointing import dcp  # slow to import

        tensors = _compared_tensors(self.files)
        if self.model is not None:  # the files may name them differently, as under an adapter
            tensors = {name: tensor for name, tensor in _names_in(self.model, tensors) if name}
        for checkpoint in {folder, *checkpoints(folder.parent)}:
            for prefix in ("model.", AVERAGE):
                with suppress(UserError):  # an older checkpoint may be damaged
                    dtypes = dcp.read_dtypes(checkpoint)
                    names = {prefix + name: name for name in tensors if prefix + name in dtypes}
                    stored = {key: torch.empty_like(tensors[name], dtype=dtypes[key]) for key, name in names.items()}
                    if not stored:
                        continue
                    dcp.load(checkpoint, stored)
                    if all(torch.equal(stored[key].to(tensors[name]), tensors[name]) for key, name in names.items()):
                        return True
        return False


def initial_weights(init: str | None, model: LayeredModel | nn.Module) -> InitialWeights:
    """Return what a run with this `init=` begins from. Call it while the model still has all its weights."""
    if isinstance(model, CutModel):
        if init is None and model.recipe.stored:  # `cut` was given init=
            init = next(iter(model.recipe.stored.values())).origin.source
        model = model.recipe.template
    if init is None:
        return _pretrained(model) if isinstance(model, nn.Module) else InitialWeights()
    with suppress(UserError, OSError):
        if init:
            return InitialWeights(f"{checksum(_compared_tensors(init)):08x}", init, init)
    return InitialWeights(None, init)


def _pretrained(model: nn.Module) -> InitialWeights:
    """Find the files that the model has loaded. A model that was built from their config names them too."""
    found = InitialWeights()
    for name, revision in dict.fromkeys(filter(None, map(_named_source, model.modules()))):
        try:
            for files in _candidates(name, revision):
                with suppress(UserError):
                    tensors = _compared_tensors(str(files))
                    names = [own_name for own_name, _ in islice(_names_in(model, tensors), PROOF_TENSORS)]
                    if 2 * names.count("") < len(names):
                        return InitialWeights(f"{checksum(tensors):08x}", name, str(files), model)
        except OSError, ValueError:  # the name is neither a readable directory nor in the cache
            found = InitialWeights(None, name)
    return found


def _named_source(module: nn.Module) -> tuple[str, str | None] | None:
    """Return the name and the commit that transformers or diffusers has noted in a model's config."""
    config = vars(module).get("config", vars(module).get("_internal_dict"))
    with suppress(Exception):  # a program's own config may raise anything for an unknown name
        if name := config._name_or_path:  # type: ignore[union-attr]
            return str(name), getattr(config, "_commit_hash", None)
    return None


def _candidates(name: str, revision: str | None) -> Iterator[Path]:
    """Yield what `from_pretrained` may have read: the directory, a variant's file, or a subfolder."""
    from huggingface_hub import constants

    root = Path(name).expanduser()
    if not root.exists():
        repository = Path(constants.HF_HUB_CACHE, f"models--{name.replace('/', '--')}")
        root = repository / "snapshots" / (revision or (repository / "refs/main").read_text().strip())
        root.stat()
    for folder in (root, *sorted(config.parent for config in root.glob("*/config.json"))):
        yield folder
        yield from sorted(folder.glob("*model.*.safetensors"))


def _names_in(model: nn.Module, tensors: Mapping[str, Tensor]) -> Iterator[tuple[str, Tensor]]:
    """Yield each tensor with the name of the parameter that equals it, or with "" if none of its shape does.

    Constant tensors prove nothing, and quantised parameters cannot be compared.
    """
    by_shape = defaultdict(list)
    for name, parameter in model.named_parameters():
        if type(parameter) is nn.Parameter and parameter.is_floating_point() and not parameter.is_meta:
            by_shape[parameter.shape].append((name, parameter.detach()))
    for tensor in tensors.values():
        alike = by_shape[tensor.shape]
        if alike and tensor.numel() and tensor.float().min() != tensor.float().max():
            report_progress()
            # An adapter's preparation may convert weights to fp32 that were loaded in bf16 or fp16.
            values = [tensor.to(dtype) for dtype in {tensor.dtype, torch.bfloat16, torch.float16}]
            equal = (name for name, own in alike if any(torch.equal(value.to(own), own) for value in values))
            yield next(equal, ""), tensor


def _compared_tensors(files: str) -> dict[str, Tensor]:
    """Read all tensors of a small model, and of a large one its vectors and its smallest matrices."""
    source = open_source(files)
    shapes = source.shapes
    tensors = {}
    values = 0
    for name in sorted(shapes, key=lambda name: (len(shapes[name]) > 1, shapes[name].numel(), name)):
        if values >= COMPARED_VALUES:
            break
        report_progress()
        tensors[name] = source.read(name)
        values += shapes[name].numel()
    return tensors
