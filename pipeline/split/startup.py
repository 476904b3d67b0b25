"""The program's side of the model's first call: cut the model, check the cut, and leave each stage its share."""

import gc
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import partial
from time import perf_counter
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor, nn
from torch.autograd.graph import get_gradient_edge
from torch.nn.utils.parametrize import is_parametrized

from pipeline.core.log import get_logger
from pipeline.errors import PeerLost, UserError
from pipeline.models.checksums import fast_checksum
from pipeline.models.dtypes import dtype_name
from pipeline.models.nested import Node
from pipeline.models.partition import check_enough_blocks, choose_partition, stage_ranges
from pipeline.models.profiler import profile_blocks
from pipeline.models.replay.batch import BatchFormat
from pipeline.models.replay.check import _tolerance, check_cut
from pipeline.models.replay.cut import CutModel
from pipeline.models.replay.intercept import checkpoint_region
from pipeline.models.replay.run import run_trial
from pipeline.models.replay.trial import trial_of
from pipeline.models.replay.units import held_tensors
from pipeline.models.tensor_access import hook_tables
from pipeline.split.adapters import OutsideWeight, registered
from pipeline.split.attributes import Attributes
from pipeline.split.balance import StageDevice, balanced_counts, describe_device, expected_gain
from pipeline.split.changes import Agreement, gradient_hook_refusal
from pipeline.split.comparison import Verdict
from pipeline.split.deferral import has_users_hooks
from pipeline.split.division import (
    Division,
    Traced,
    cut_for_call,
    fingerprint,
    live_objects,
    named_tensors,
    span_of,
    traced_of,
)
from pipeline.split.driver import Driver, check_arguments, check_transforms
from pipeline.split.forward import Call
from pipeline.split.lines import Line
from pipeline.split.link import Link, has_own_class, not_sendable
from pipeline.split.modes import Modes
from pipeline.split.muting import Outputs
from pipeline.split.operations import Operations, is_shared
from pipeline.split.rechecks import Rechecks
from pipeline.split.refusal import Refusal, reason_of, refusal, tentatively
from pipeline.split.remote import Remote, become, received_remote
from pipeline.split.sender import NotSent, Sender
from pipeline.split.servers import Servers
from pipeline.torch_internals import has_saved_tensors_hooks, is_caching_parametrisations
from pipeline.train.profiling.benchmark import benchmark

logger = get_logger(__name__)


class Peers(Protocol):
    """How one stage's process reaches the others.

    Attributes:
        is_program: whether this is the last stage.
    """

    is_program: bool
    host: str

    def open_lines(self) -> list[Line]:
        """Return the program's line to each serving stage; none if the stages already run the program's start."""

    def typed_answers(self) -> list[str]:
        """Return what the program has read with `input`."""

    def connect(self) -> Link:
        """Return the link between all stages, once all have called this."""


class StaysWhole(Exception):
    """A further model is not cut. The message is a clause that follows "because"."""


class _Cut(NamedTuple):
    """A checked cut; see `Driver` for `written` and `evaluation_problem`, and `Rechecks` for `verdict`."""

    counts: Sequence[int]
    gain: float | None
    written: list[str]
    evaluation_problem: UserError | None
    verdict: Verdict | None = None


class Startup:
    """Cuts each of the program's models just before its first call runs.

    Args:
        partition: the blocks per stage, as in --partition; None balances them.
        outputs: where trial calls must not write.

    Attributes:
        drivers: one for each model that is cut.
        servers: None until the stages are connected.
    """

    def __init__(self, peers: Peers, device: torch.device, partition: str | None, outputs: Outputs) -> None:
        self._outputs = outputs
        self._peers = peers
        self._partition = partition
        self._sender = Sender(peers.open_lines(), device)
        self._is_repeated = False  # whether the stages have run the program's start
        self.device = device
        self.drivers: list[Driver] = []
        self.servers: Servers | None = None

    def close(self) -> None:
        """Let the stages end."""
        for line in self._sender.lines:
            line.close()
        if self.servers is not None:
            self.servers.end()

    def cut_first(self, model: nn.Module, call: Call, modes: Modes, outside: Sequence[OutsideWeight]) -> None:
        self._sender.announce(model)
        with Attributes(model).libraries_restored():
            cut_model = self._trace(model, call, modes, outside)
        traced = traced_of(cut_model, outside)
        try:
            cut = self._send(cut_model, traced, call)
        except NotSent as reason:
            logger.warning(
                "warning: --split: the other stages re-run the program's start-up code, and write their files to a "
                f"private directory; {cut_model.name} cannot be sent to them, because {reason}"
            )
            self._repeat_start(cut_model, call, modes)
            cut = self._choose(cut_model, traced)
        else:
            self._sender.finish()
            self._connect()
        self._hand_over(cut_model, traced, cut, call)

    def cut_further(self, model: nn.Module, call: Call, modes: Modes, outside: Sequence[OutsideWeight]) -> None:
        """Cut a further model; if anything prevents this, raise `StaysWhole` and leave the model as it was."""
        assert self.servers is not None
        self._check_further(model)
        for stage in self.servers.stages:
            self.servers.ask(stage, "report")
            self.servers.post(stage, "receive_model", at_once=True)
        self.servers.link.flush()
        try:
            with tentatively():
                self._sender.announce(model)
                with Attributes(model).libraries_restored():
                    cut_model = self._trace(model, call, modes, outside)
                traced = traced_of(cut_model, outside)
                if traced.plan.changed:
                    raise UserError(f"its forward pass changes {min(traced.plan.changed)}, which the program may read")
                cut = self._send(cut_model, traced, call)
        except (UserError, NotSent) as error:
            self._sender.post("forget")
            raise StaysWhole(reason_of(error)) from error
        finally:
            self._sender.finish()
        self._hand_over(cut_model, traced, cut, call)

    def _check_further(self, model: nn.Module) -> None:
        if self._is_repeated:
            raise StaysWhole("the other stages have re-run the program's start-up code")
        if any(map(has_users_hooks, model.modules())):
            raise StaysWhole("the program has registered hooks on it")
        taken = {id(tensor) for driver in self.drivers for tensor in driver.agreement.tensors}
        for key, (name, _) in Attributes(model).tensors.items():
            if key in taken:
                raise StaysWhole(f"it shares {name} with a model that is already split")

    def _trace(self, model: nn.Module, call: Call, modes: Modes, outside: Sequence[OutsideWeight]) -> CutModel:
        check_transforms()
        check_arguments(call)
        if is_caching_parametrisations() and any(map(is_parametrized, model.modules())):
            raise refusal(
                "the model is called under parametrize.cached(), whose cache the stages cannot share; "
                "call the model outside that context"
            )
        with registered(model, outside), self._outputs.gated():
            return cut_for_call(model, call, modes, self.device)

    def _send(self, cut_model: CutModel, traced: Traced, call: Call) -> _Cut:
        sender = self._sender
        if not sender.lines:
            raise NotSent("the job was not started by heturun's launcher, which provides the required key")
        if has_saved_tensors_hooks() and checkpoint_region() is None:
            raise NotSent(
                "it is called under saved_tensors_hooks (used for offloading), which the other stages cannot apply"
            )
        try:
            sender.send_structure(traced, call)
        except NotSent, PeerLost:
            raise
        except Exception as error:  # the search meets arbitrary objects
            raise NotSent(f"inspecting it fails with {error!r:.200}") from error
        cut = self._choose(cut_model, traced)
        sender.send_values(Division(traced, cut.counts, len(sender.lines)))
        evaluates = traced.plan.evaluation_error == "" and cut.evaluation_problem is None
        tolerance = _tolerance(cut_model.recipe)
        with self._outputs.silenced():
            verdict = sender.check_first_calls(traced, call, cut.counts, evaluates=evaluates, tolerance=tolerance)
        return cut._replace(verdict=verdict)

    def _connect(self) -> Servers:
        link = self._peers.connect()
        link.device = self.device
        self.servers = Servers(link)
        Remote.operations = Operations(self.servers)
        return self.servers

    def _repeat_start(self, cut_model: CutModel, call: Call, modes: Modes) -> None:
        self._is_repeated = True
        self._sender.post("repeat", self._peers.typed_answers())
        servers = self._connect()
        attributes = Attributes(cut_model.recipe.template)
        batches = BatchFormat(call)
        example = batches.parse(batches.flatten(call))
        plain_values = attributes.pack(attributes.plain_values(), not_sendable, "")
        for stage in servers.stages:
            nodes = [servers.parcels[stage].add(tensor) for tensor in example.tensors]
            servers.post(stage, "trace", example.tree, nodes, modes, plain_values, at_once=True)
        for stage in servers.stages:
            if self._ask(stage, "fingerprint") != fingerprint(cut_model):
                raise refusal(
                    f"the program built a different {cut_model.name}, or different hooks, on stage {stage} than on the "
                    "last stage; make it build the same model every time, from the same files on every host"
                )

    def _ask(self, stage: int, *command: Any) -> Node:
        if not self._is_repeated:
            return self._sender.ask(stage, *command)
        assert self.servers is not None
        return self.servers.ask(stage, *command)[0]

    # --- the cut

    def _choose(self, cut_model: CutModel, traced: Traced) -> _Cut:
        model = traced.model
        attributes = Attributes(model)
        with attributes.libraries_restored(), registered(model, traced.outside), self._outputs.silenced():
            counts, gain = self._choose_counts(cut_model)
            problem = check_cut(cut_model.recipe, [first for first, _ in stage_ranges(counts)])
            written = _written_by_forward(cut_model)
        division = Division(traced, counts, len(counts) - 1)
        tensors = named_tensors(model, attributes, traced.outside)
        _check_hooks(division, tensors)
        for name in tensors.keys() & set(written):
            if has_own_class(tensors[name]) and division.users(tensors[name]) != {division.last}:
                raise refusal(
                    f"the forward pass changes {name}, a {type(tensors[name]).__name__}; make it a plain tensor"
                )
        was_traced_for_evaluation = traced.plan.evaluation_error == ""
        if problem is None or not was_traced_for_evaluation:
            return _Cut(counts, gain, written, None)
        return _Cut(counts, gain, written, Refusal.of(problem))  # without the traceback, which holds activations

    def _choose_counts(self, cut_model: CutModel) -> tuple[Sequence[int], float | None]:
        """Return the blocks per stage, and their `expected_gain` if the blocks were timed."""
        hosts: Sequence[str] = [*(line.host for line in self._sender.lines), self._peers.host]
        if self.servers is not None:
            hosts = self.servers.link.hosts
        check_enough_blocks(len(cut_model.blocks), len(hosts), why=cut_model.why_not_more_blocks())
        if self._partition is not None:
            return choose_partition(cut_model, self._partition, [1] * len(hosts)), None
        autocast = cut_model.recipe.conditions.autocast
        devices = self._devices(hosts, autocast or next(cut_model.recipe.template.parameters()).dtype)
        costs = profile_blocks(
            cut_model, batch=1, device=self.device, clock=perf_counter, repeats=1, warmup=0, autocast=autocast
        )
        counts = balanced_counts(costs, devices)
        return counts, expected_gain(costs, counts, devices)

    def _devices(self, hosts: Sequence[str], dtype: torch.dtype) -> list[StageDevice]:
        """Return each stage's device. Devices of one name count as equal, and are not timed."""
        stages = range(len(hosts) - 1)
        descriptions = [*(self._ask(stage, "describe") for stage in stages), describe_device(self.device)]
        speeds = {name: 1.0 for name, _ in descriptions}
        if len(speeds) > 1:
            dtype = dtype if dtype.is_floating_point else torch.float32
            for stage in stages:
                speeds[descriptions[stage][0]] = self._ask(stage, "speed", dtype_name(dtype))
            speeds[descriptions[-1][0]] = benchmark(self.device, dtype)
        rates = {}
        for stage in stages:
            if hosts[stage] != hosts[-1] and not self._is_repeated:
                rates[hosts[stage]] = self._sender.bytes_per_s(stage)
        sharers = Counter(hosts) if self.device.type == "cpu" else Counter(set(hosts))
        return [
            StageDevice(speeds[name], free_bytes / sharers[host], host, rates.get(host))
            for (name, free_bytes), host in zip(descriptions, hosts, strict=True)
        ]

    def _hand_over(self, cut_model: CutModel, traced: Traced, cut: _Cut, call: Call) -> None:
        assert self.servers is not None
        counts = cut.counts
        division = Division(traced, counts, len(counts) - 1, len(self.drivers))
        tensors = named_tensors(traced.model, Attributes(traced.model), traced.outside)
        shares = _shares(division)
        if obstacle := cut_model.why_uneven(len(counts)):
            logger.info(f"--split: {obstacle}")
        _divide(self.servers, division, counts, tensors)
        division.tune_malloc(self.device)
        agreement = Agreement(division, Remote.operations, tensors)
        rechecks = Rechecks(division, Remote.operations, self._outputs, _tolerance(cut_model.recipe), cut.verdict)
        driver = Driver(
            division,
            Remote.operations,
            agreement,
            rechecks,
            written=cut.written,
            evaluation_problem=cut.evaluation_problem,
            outputs=None if self._is_repeated else self._outputs,  # the files of a repeated start are private
        )
        self.drivers.append(driver)
        firsts = [cut_model.blocks[first].name for first, _ in stage_ranges(counts)[1:]]
        line = (
            f"--split: {cut_model.name} is split before {', '.join(firsts)}; "
            f"its {len(counts)} stages hold {', '.join(shares)} of the weights"
        )
        if division.number:
            logger.info(f"{line}; since more than one model is split, the stages run one at a time")
            return
        logger.info(f"{line}, and the script runs on the last stage (--partition {','.join(map(str, counts))})")
        has_trained_inputs = any(tensor.requires_grad for tensor in traced.batches.flatten(call))
        logger.info(_overlap("the inputs require grad" if has_trained_inputs else driver.why_not_deferred, cut.gain))


def _overlap(why_not_deferred: str | None, gain: float | None) -> str:
    if why_not_deferred is not None:
        return f"--split: the stages will mostly run one at a time, because {why_not_deferred}"
    speed = "" if gain is None else f", for up to {gain:.1f} times the speed of one device"
    return f"--split: the stages overlap during gradient accumulation{speed}; otherwise they take turns"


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
    torch.clear_autocast_cache()  # the trials' casts, which the program's own autocast would keep and use
    aliases = _aliases(listed, division)
    for stage in servers.stages:
        servers.post(stage, "add_model", counts, list(tensors))
        ask = partial(servers.ask, stage, "of_model", division.number)
        checksums, _ = ask("checksums")
        for position, (tensor, checksum) in enumerate(zip(listed, checksums, strict=True)):
            if checksum is not None and checksum != fast_checksum(tensor):
                ask("overwrite", position, servers.parcels[stage].add(tensor))
        positions = [position for position, tensor in enumerate(listed) if division.server_of(tensor) == stage]
        names = list(tensors)
        for position, node in zip(positions, ask("hand_over", positions)[0], strict=True):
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

    Such a graph, for example of a penalty or of `inputs_embeds`, ends at the memory that the weight has now.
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
    """Return (alias, tensor, offset in the tensor) for the program's views of the model's state, as in a state dict."""
    known = set(map(id, tensors))
    state = set(map(id, division.state()))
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
            if alias.dtype != tensor.dtype or offset >= span_of(tensor) or offset + span_of(alias) <= 0:
                continue
            if offset >= 0 and offset + span_of(alias) <= span_of(tensor):
                aliases.append((alias, tensor, offset))
                break
            raise refusal(
                f"the model's weights are views of a single {dtype_name(alias.dtype)} tensor; clone each of them"
            )
    return aliases
