"""The program's side of the model's first call: cut the model, check the cut, and leave each stage its share."""

from __future__ import annotations

import gc
from collections import Counter
from collections.abc import Mapping, Sequence
from time import perf_counter

import torch
from torch import Tensor, nn
from torch.autograd.graph import get_gradient_edge

from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.models.checksums import fast_checksum
from pipeline.models.global_rng import kept_generators
from pipeline.models.partition import check_enough_blocks, choose_partition, stage_ranges
from pipeline.models.profiler import profile_blocks
from pipeline.models.replay.batch import BatchFormat
from pipeline.models.replay.cut import CutModel
from pipeline.models.replay.run import run_trial
from pipeline.models.replay.tape import dtype_name
from pipeline.models.replay.trial import trial_of
from pipeline.models.replay.units import held_tensors
from pipeline.models.tensor_access import hook_tables
from pipeline.split.attributes import Attributes
from pipeline.split.balance import StageDevice, balanced_counts, describe_device, expected_gain
from pipeline.split.changes import Agreement, gradient_hook_refusal
from pipeline.split.division import Division, cut_for_call, fingerprint, live_objects, named_tensors
from pipeline.split.driver import Driver, check_call
from pipeline.split.forward import Call
from pipeline.split.modes import Modes
from pipeline.split.operations import Operations, is_shared
from pipeline.split.refusal import as_refusal, refusal
from pipeline.split.remote import Remote, become, received_remote
from pipeline.split.servers import Servers
from pipeline.train.profiling.benchmark import benchmark

logger = get_logger(__name__)


def start(servers: Servers, model: nn.Module, call: Call, partition: str | None) -> Driver:
    """Split a model at its first call, which is not yet made.

    Args:
        partition: the blocks per stage, as in --partition; None balances them.
    """
    device = servers.link.device
    modes = Modes.current(device)
    check_call(call)
    try:
        with modes._replace(grad=True, autocast=None).applied(device), kept_generators(device):
            return _start(servers, model, call, modes, partition)
    except UserError as error:
        raise as_refusal(error) from None


def _start(servers: Servers, model: nn.Module, call: Call, modes: Modes, partition: str | None) -> Driver:
    link = servers.link
    attributes = Attributes(model)
    batches = BatchFormat(call)
    example = batches.parse(batches.flatten(call))
    plain_values = attributes.pack(attributes.plain_values(), link.parcel().add, "")
    for stage in servers.stages:
        nodes = [servers.parcels[stage].add(tensor) for tensor in example.tensors]
        servers.post(stage, "trace", example.tree, nodes, modes, plain_values, at_once=True)
    with attributes.libraries_restored():
        cut_model = cut_for_call(model, call, modes, link.device)
        counts, gain = _choose_counts(servers, cut_model, modes, partition)
        was_traced_for_evaluation = cut_model.recipe.plan.evaluation_error == ""
        problem = cut_model.check([first for first, _ in stage_ranges(counts)])
        written = _written_by_forward(cut_model)

    division = Division(cut_model, counts, link.last)
    tensors = named_tensors(model, attributes)
    _check_hooks(division, tensors)
    shares = _shares(division)
    operations = Remote.operations = Operations(servers)
    _divide(servers, division, counts, tensors)
    division.tune_malloc(link.device)
    driver = Driver(
        division,
        operations,
        Agreement(division, operations, tensors),
        written=written,
        evaluation_problem=problem if was_traced_for_evaluation else "",
    )
    firsts = [cut_model.blocks[first].name for first, _ in stage_ranges(counts)[1:]]
    logger.info(
        f"--split: {type(model).__name__} is cut before {', '.join(firsts)}; its {len(counts)} stages hold "
        f"{', '.join(shares)} of the weights, and the program runs on the last "
        f"(--partition {','.join(map(str, counts))})"
    )
    has_trained_inputs = any(tensor.requires_grad for tensor in example.tensors)
    logger.info(_overlap("its inputs need gradients" if has_trained_inputs else driver.why_not_deferred, gain))
    return driver


def _choose_counts(
    servers: Servers, cut_model: CutModel, modes: Modes, partition: str | None
) -> tuple[Sequence[int], float | None]:
    """Return the blocks per stage, and their `expected_gain` if the blocks were timed."""
    link = servers.link
    check_enough_blocks(len(cut_model.blocks), link.last + 1, why=cut_model.why_not_more_blocks())
    devices = _devices(servers, cut_model, modes.autocast_dtype or next(cut_model.recipe.template.parameters()).dtype)
    if partition is not None:
        return choose_partition(cut_model, partition, [1] * len(devices)), None
    costs = profile_blocks(
        cut_model, batch=1, device=link.device, clock=perf_counter, repeats=1, warmup=0, autocast=modes.autocast_dtype
    )
    counts = balanced_counts(costs, devices)
    return counts, expected_gain(costs, counts, devices)


def _overlap(why_not_deferred: str | None, gain: float | None) -> str:
    if why_not_deferred is not None:
        return f"--split: the stages will overlap little, because {why_not_deferred}"
    speed = "" if gain is None else f", up to {gain:.1f} times the speed of one device"
    return f"--split: the stages overlap while gradients are accumulated{speed}; otherwise they take turns"


def _devices(servers: Servers, cut_model: CutModel, dtype: torch.dtype) -> list[StageDevice]:
    """Return each stage's device. Devices of one name count as equal, and are not timed."""
    link = servers.link
    descriptions = []
    for stage in servers.stages:
        digest, name, free_bytes = servers.ask(stage, "describe")[0]
        descriptions.append((name, free_bytes))
        if digest != fingerprint(cut_model):
            raise refusal(
                f"the program has built another {cut_model.name} on stage {stage} than on the last, or other hooks; "
                "let it build the same every time, from the same files on every host"
            )
    descriptions.append(describe_device(link.device))
    speeds = {name: 1.0 for name, _ in descriptions}
    if len(speeds) > 1:
        dtype = dtype if dtype.is_floating_point else torch.float32
        for stage in servers.stages:
            speeds[descriptions[stage][0]] = servers.ask(stage, "speed", dtype_name(dtype))[0]
        speeds[descriptions[-1][0]] = benchmark(link.device, dtype)
    sharers = Counter(link.hosts) if link.device.type == "cpu" else Counter(set(link.hosts))
    return [
        StageDevice(speeds[name], free_bytes / sharers[host])
        for (name, free_bytes), host in zip(descriptions, link.hosts, strict=True)
    ]


def _written_by_forward(cut_model: CutModel) -> list[str]:
    """Return the names of the tensors and attributes that a training forward changes."""
    recipe = cut_model.recipe
    with trial_of(recipe.template, recipe.loss, recipe.conditions) as trial:
        run_trial(trial, recipe.loss, recipe.batches.unflatten(trial.on_device(recipe.example)))
        trial.probe.note_writes()
    names = [name for name, tensor in held_tensors(recipe.template) if id(tensor) in trial.probe.written]
    buffers = dict(recipe.template.named_buffers())
    return names + [name for name in recipe.plan.changed if name in buffers or name in recipe.plan.carried]


def _check_hooks(division: Division, tensors: Mapping[str, Tensor]) -> None:
    """Refuse the hooks of a backward that would run in a serving stage's copy of the program."""
    last = {division.last}
    names = [name for name, tensor in tensors.items() if any(hook_tables(tensor)) and division.users(tensor) != last]
    for path, module in division.model.named_modules():
        if (module._backward_hooks or module._backward_pre_hooks) and division.owners(path) - last:
            names.append(path)
    if names:
        raise gradient_hook_refusal(names[0])


def _shares(division: Division) -> list[str]:
    weights = list(division.model.parameters())
    total = sum(weight.nbytes for weight in weights)
    return [
        f"{sum(weight.nbytes for weight in weights if stage in division.users(weight)) / total:.0%}"
        for stage in range(division.last + 1)
    ]


def _divide(servers: Servers, division: Division, counts: Sequence[int], tensors: Mapping[str, Tensor]) -> None:
    """Give the serving stages this program's values where theirs differ, and make their own tensors remote."""
    listed = list(tensors.values())
    gc.collect()  # the trials' graphs and copies
    torch.clear_autocast_cache()  # their casts, which the program's own autocast would keep and use
    aliases = _aliases(listed, division)
    for stage in servers.stages:
        checksums, _ = servers.ask(stage, "divide", counts, list(tensors))
        for position, (tensor, checksum) in enumerate(zip(listed, checksums, strict=True)):
            if checksum is not None and checksum != fast_checksum(tensor):
                servers.ask(stage, "overwrite", position, servers.parcels[stage].add(tensor))
        positions = [position for position, tensor in enumerate(listed) if division.server_of(tensor) == stage]
        names = list(tensors)
        for position, node in zip(positions, servers.ask(stage, "hand_over", positions)[0], strict=True):
            _redirect_earlier_graphs(listed[position])
            become(listed[position], received_remote(servers, stage, node))
            vars(listed[position])["weight_name"] = names[position]
    with torch.no_grad():
        division.move_to(servers.link.device)
        for alias, tensor, offset in aliases:
            view = tensor.data.as_strided(alias.shape, alias.stride(), tensor.storage_offset() + offset)
            if isinstance(view, Remote):
                become(alias, view.detach())  # type: ignore[arg-type]
            else:
                alias.data = view
                Remote.operations.data_aliases[alias] = None


def _redirect_earlier_graphs(weight: Tensor) -> None:
    """Let a weight that is about to become remote get the gradients of what was computed from it before the first call.

    Such a graph, as of a penalty or of `inputs_embeds`, ends at the memory that the weight has now.
    """

    def add(gradients: tuple[Tensor | None, ...]) -> None:
        if gradients[0] is None:
            return
        if weight.grad is None:
            weight.grad = torch.zeros_like(weight)
        weight.grad.add_(gradients[0])

    if weight.requires_grad:
        get_gradient_edge(weight).node.register_prehook(add)  # without such a graph, the node is freed at once


def _aliases(tensors: Sequence[Tensor], division: Division) -> list[tuple[Tensor, Tensor, int]]:
    """Return (alias, tensor, its offset in that) for the program's views of the model's state, as in a state dict."""
    known = set(map(id, tensors))
    state = {id(tensor) for tensor in (*division.model.parameters(), *division.model.buffers())}
    by_storage: dict[int, list[Tensor]] = {}
    for tensor in tensors:
        if id(tensor) in state and tensor.numel() and is_shared(tensor):
            by_storage.setdefault(tensor.untyped_storage()._cdata, []).append(tensor)
    if not by_storage:
        return []
    aliases = []
    for alias in live_objects(Tensor):
        is_plain = type(alias) in (Tensor, nn.Parameter) and alias.layout is torch.strided and alias.is_leaf
        if not is_plain or id(alias) in known:
            continue
        for tensor in by_storage.get(alias.untyped_storage()._cdata, ()):
            offset = int(alias.storage_offset() - tensor.storage_offset())
            if alias.dtype != tensor.dtype or offset >= _span(tensor) or offset + _span(alias) <= 0:
                continue
            if offset >= 0 and offset + _span(alias) <= _span(tensor):
                aliases.append((alias, tensor, offset))
                break
            raise refusal(f"the model's weights are parts of one {dtype_name(alias.dtype)} tensor; give each a clone")
    return aliases


def _span(tensor: Tensor) -> int:
    """Return the number of elements from a tensor's first to its last in memory."""
    return 1 + sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
