"""The last stage's part of the program's calls and backwards."""

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from threading import get_ident
from typing import Any, override

import torch
from torch import Tensor, nn

from pipeline.core.host_data import is_host_data
from pipeline.core.log import get_logger
from pipeline.core.tested_versions import warn_if_untested_for
from pipeline.errors import PeerLost, UserError, first_line
from pipeline.models.boundary import Tensors
from pipeline.models.forward_code import may_watch_gradients
from pipeline.models.nested import Node
from pipeline.models.replay.intercept import checkpoint_region
from pipeline.models.tensor_access import hook_tables, leaves, tensors_in
from pipeline.split.attributes import Changes, is_hook_table
from pipeline.split.changes import Agreement, Changed, Stamps
from pipeline.split.deferral import (
    Root,
    Watch,
    feeds_other_outputs,
    has_users_hooks,
    is_pause,
    nodes_below,
    paused,
    pauses_several,
    refuse_node_hooks,
    why_not_deferred,
)
from pipeline.split.division import Division
from pipeline.split.failures import Undo, rebuild_error
from pipeline.split.forward import Call, StageForward, is_cache
from pipeline.split.interrupts import signals_postponed
from pipeline.split.link import ACTIVATIONS, EFFECTS, GRADIENTS, Parcel
from pipeline.split.local_call import LocalCalls
from pipeline.split.modes import Modes, generator_state, pack_generators, set_generators
from pipeline.split.muting import Outputs
from pipeline.split.operations import Operations
from pipeline.split.rechecks import Rechecks
from pipeline.split.refusal import Refusal, as_refusal, lasting, raise_failure, reason_of, refusal, tentatively
from pipeline.split.remote import GRAD, Remote, fetch, received_remote
from pipeline.split.servers import Handle
from pipeline.torch_internals import (
    DisableTorchFunction,
    are_functorch_transforms_active,
    backward_retains_graph,
    is_forward_ad_active,
    is_jit_tracing,
    tree_map_only,
)

logger = get_logger(__name__)


class _NotFollowed(Exception):
    """The stages cannot follow a call, for the reason in `error`."""

    def __init__(self, error: UserError) -> None:
        self.error = error


@contextmanager
def _unless_refused() -> Iterator[None]:
    try:
        with tentatively():
            yield
    except UserError as error:
        raise _NotFollowed(error) from None


@dataclass
class _Graphs:
    """The graphs of one call that the serving stages keep, back to the first stage that a gradient can reach."""

    handles: list[Handle]
    has_inputs: bool  # whether the program waits for the gradients of its inputs


@refuse_node_hooks
class _FromEarlierStages(torch.autograd.Function):
    """Connects the tensors that the previous stage has sent to the call's inputs in the autograd graph."""

    @staticmethod
    @override
    def forward(ctx: Any, send: Any, received: list[Tensor], anchor: Tensor, *inputs: Tensor) -> Tensors:
        ctx.send = send
        ctx.set_materialize_grads(False)
        return tuple(received)

    @staticmethod
    @override
    def backward(ctx: Any, *gradients: Tensor | None) -> tuple[Tensor | None, ...]:
        if torch.is_grad_enabled():
            raise refusal("create_graph=True needs the graph of the whole model, which is spread over the stages")
        return None, None, None, *ctx.send(gradients)


class Driver:
    """Runs the calls of a split model, and the backwards that pass through them.

    Args:
        written: the names of the state that the model's forward changes.
        evaluation_problem: why the stages differ from the whole model in evaluation mode, if they do.
        outputs: mutes the hooks of the other stages' layers, which run here too; None lets them write.

    Attributes:
        is_in_forward: whether the model's own code is running.
    """

    def __init__(
        self,
        division: Division,
        operations: Operations,
        agreement: Agreement,
        rechecks: Rechecks,
        *,
        written: Collection[str],
        evaluation_problem: UserError | None,
        outputs: Outputs | None,
    ) -> None:
        warn_if_untested_for(division.model)
        self.division = division
        self._operations = operations
        self.agreement = agreement
        self._rechecks = rechecks
        self._outputs = outputs if any(map(has_users_hooks, division.model.modules())) else None
        self._written = written
        self._evaluation_problem = evaluation_problem
        self._servers = operations.servers
        self._link = operations.servers.link
        self._device = self._link.device
        self._shell = division.shell(self._device, lambda unit, call: call())
        self._weights = {id(weight) for weight in division.state() if isinstance(weight, nn.Parameter)}
        self._first_weight = next(division.model.parameters())
        self._local_calls = LocalCalls(division, agreement.tensors)
        self._is_further = division.number > 0  # the model works uncut, so the program runs any call that stages cannot
        self.is_in_forward = False
        self._depth = 0  # nesting depth of `_at_work`
        self._calls = 0
        self.why_not_deferred = why_not_deferred(division.model, written)
        self._is_bypassed = False  # a loss has reached the model other than through its outputs
        self._has_inner_hook = False  # the program has hooked a tensor inside the model's graph
        self._accumulates: list[bool] = []  # per running backward: whether it accumulates weight gradients
        self._watch = Watch()
        self._roots: list[Root] = []  # where the waiting backward continues
        self._waiting: tuple[Modes, bool] | None = None  # the waiting backward's modes and `retain_graph`
        self._stamps: Stamps = []  # stamps of this stage's tensors when the backward began to wait
        self._is_overlapping = False
        self._unsent: list[tuple[int, Handle, list[Any]]] = []  # backwards, each with the call that it must follow
        self._with_gradients: set[int] = set()  # the stages whose gradients the program has not seen yet
        self._training_thread = get_ident()  # the thread that has asked for the last backward
        self._has_effects = may_watch_gradients(division.model)  # whether a backward may change the model's state
        self._has_run_backward = False
        self._awaited: set[int] = set()  # the stages that have not yet reported their backward's changes

    def stop_deferring(self) -> None:
        """Let every backward run at once, since all stages must run several models' backwards in the same order."""
        self.settle()
        self._is_bypassed = True

    @contextmanager
    def _at_work(self) -> Iterator[None]:
        """Context in which this stage's tensors are plain; they are watched afterwards if a backward is incomplete."""
        with signals_postponed(), self._servers.turn():
            self._depth += 1
            self._watch.stop()
            try:
                yield
            finally:
                self._depth -= 1
                is_incomplete = self._depth == 0 and (self._roots or self._with_gradients)
                is_unwatched = is_incomplete and not self._start_watching()
            if is_unwatched:
                self.settle()

    def _start_watching(self) -> bool:
        return not self._operations.data_aliases and self._watch.start(self.agreement.local_tensors)

    # --- a call

    def call(self, call: Call) -> Any:
        """Return the model's output."""
        raise_failure()
        check_transforms()
        if self._is_overlapping:  # this call would get the activations of the call that has begun
            raise refusal("the model is called during its own backward pass; make that call before the backward pass")
        if any(isinstance(tensor, Remote) for tensor in tensors_in(call)):
            call = tree_map_only(Remote, _brought_here, call)
        if self._first_weight.device.type != self._device.type:
            return self._call_locally(call, f"the model was moved to {self._first_weight.device}")
        modes = Modes.current(self._device)
        may_be_local = self._is_further or not modes.grad
        if not modes.grad and call[1].get("use_cache") is True:
            return self._call_locally(call, "the call requests a key-value cache")
        with self._at_work(), modes.applied(self._device):
            self._operations.before_call(trains=modes.grad)
            try:
                inputs = self._prepare(call)
                self._recheck(inputs, modes)
                return self._call_stages(call, inputs, modes, may_undo=may_be_local)
            except _NotFollowed as stop:
                if not may_be_local:
                    raise as_refusal(stop.error) from None
                reason = reason_of(stop.error)
        return self._call_locally(call, reason)

    def _prepare(self, call: Call) -> Tensors:
        """Bring the stages up to date for a call, and return its inputs."""
        with _unless_refused():
            check_arguments(call)
            if self._evaluation_problem is not None and not self.division.model.training:
                raise as_refusal(self._evaluation_problem)
            inputs = flat_inputs(self.division, call)
            changed = self.agreement.changed()
        self._send_changes(changed)
        self.agreement.send_versions()
        return inputs

    @contextmanager
    def _in_forward(self) -> Iterator[None]:
        self.is_in_forward = True
        try:
            yield
        finally:
            self.is_in_forward = False

    def _sends_all(self, inputs: Tensors) -> bool:
        """Whether a call differs from the traced one, so that the plan may not know what a later stage reads."""
        return not self.agreement.is_as_traced or (bool(inputs) and is_host_data(inputs[-1]))

    def _recheck(self, inputs: Tensors, modes: Modes) -> None:
        if self._accumulates or not self._rechecks.count_call(modes):  # a call in a backward is a recomputation
            return
        self._run_waiting()
        self._send_backwards()
        with self._in_forward():
            self._rechecks.run(self.agreement.attributes, inputs, modes, sends_all=self._sends_all(inputs))

    def _call_stages(self, call: Call, inputs: Tensors, modes: Modes, *, may_undo: bool) -> Any:
        handles = self._start_forward(inputs, modes, may_undo=may_undo)
        self._send_backwards(self._calls)
        self._run_waiting(overlaps=True)
        undo = Undo(self.agreement.attributes, self._device) if may_undo else None
        message, parcel = self._servers.receive(self._link.last - 1, ACTIVATIONS)
        if not modes.grad:  # the first stage may not answer for a long time, so its inputs would be kept
            self._link.flush()
        trained_inputs = [tensor for tensor in inputs if tensor.requires_grad and modes.grad]
        try:
            with _unless_refused():
                output = self._finish_forward(call, message, parcel, handles, trained_inputs)
        except _NotFollowed:
            if undo is not None:
                self.agreement.undo_forward(undo)
            raise
        self._rechecks.after_call()
        if modes.grad and not trained_inputs and self._may_defer():
            return paused(output, self._roots)
        return output

    def _finish_forward(
        self, call: Call, message: Node, parcel: Parcel, handles: list[Handle], trained_inputs: list[Tensor]
    ) -> Any:
        """Run this stage's part of a forward, given the message of the stage before."""
        if "refusal" in message:
            for stage in message["effects"]:
                self._servers.receive(stage, EFFECTS)
            raise Refusal(*message["refusal"])
        set_generators(self._device, message["generators"], parcel)
        has_failed = message["error"] is not None
        division = self.division
        forward = _LastForward(self._shell, division.plan, division.blocks, sends_all=False, has_failed=has_failed)
        forward.programs_call = call
        gates = nullcontext() if self._outputs is None else self._outputs.gated()
        try:
            with self._in_forward(), gates:
                forward.run(division.batches, self._joined(message, parcel, handles, trained_inputs))
        finally:
            written = self.agreement.after_forward(message["effects"])
        _write_back(call, forward, [*written, *forward.written_inputs().items()])
        output = forward.take_output()
        if has_failed:
            raise rebuild_error(message["error"])
        return output

    def _call_locally(self, call: Call, reason: str) -> Any:
        self._servers.settle()
        with self._servers.turn(), self._in_forward():
            return self._local_calls.run(call, reason)

    def _may_defer(self) -> bool:
        if self.why_not_deferred or self._is_bypassed or self._accumulates:
            return False
        if checkpoint_region() is not None:  # the checkpoint's backward calls the model again
            return False
        return not any(table for tensor in self.agreement.local_tensors for table in hook_tables(tensor))

    def update_stages(self) -> None:
        """Send what the program has changed in the model."""
        try:
            with _unless_refused():
                changed = self.agreement.changed()
        except _NotFollowed as stop:
            if self._is_further:
                return
            raise lasting(stop.error) from None
        self._send_changes(changed)

    def _send_changes(self, changed: Changed) -> None:
        if not changed:
            return
        self._run_waiting(changed.entries)
        self._send_backwards()
        self.agreement.send(changed)
        if any(key != "training" and (self._written or is_hook_table(name)) for name, key in changed.entries.values()):
            self.why_not_deferred = why_not_deferred(self.division.model, self._written)

    def _start_forward(self, inputs: Tensors, modes: Modes, *, may_undo: bool) -> list[Handle]:
        """Tell every serving stage of a call; return the handles of the graphs that they may keep."""
        servers = self._servers
        self._calls += 1
        sends_all = self._sends_all(inputs)
        handles = [servers.new_handle(stage) for stage in servers.stages]
        with self._link.lock:
            parcel = servers.parcels[0]
            start = {
                "tensors": [parcel.add_on_host(t) if is_host_data(t) else parcel.add(t) for t in inputs],
                "have_graphs": [tensor.requires_grad and modes.grad for tensor in inputs],
                "generators": pack_generators(self._device, parcel),
                "graphs": [],
                "effects": [],
                "error": None,
            }
            for handle in handles:
                message = None if handle.stage else start
                options = [handle.number, modes, sends_all, may_undo]
                servers.post(handle.stage, "forward", self.division.number, options, message, at_once=True)
        return handles

    def _joined(self, message: Node, parcel: Parcel, handles: list[Handle], trained_inputs: list[Tensor]) -> Tensors:
        """Return this stage's inputs, with a graph that leads to the earlier stages."""
        received = [parcel.take(node) for node in message["tensors"]]
        positions = [position for position, has_graph in enumerate(message["have_graphs"]) if has_graph]
        if positions:
            first = max((stage + 1 for stage, has_graph in enumerate(message["graphs"]) if not has_graph), default=0)
            inputs = trained_inputs if first == 0 else []
            send = partial(self._send_gradients, _Graphs(handles[first:], bool(inputs)))
            anchor = torch.zeros((), requires_grad=True)
            joined = _FromEarlierStages.apply(send, [received[at] for at in positions], anchor, *inputs)
            for position, tensor in zip(positions, joined, strict=True):
                received[position] = tensor
        return tuple(received)

    # --- a backward

    def backward(self, engine: Callable[..., Any], outputs: Any, *args: Any, **kwargs: Any) -> Any:
        """Replace torch's `_engine_run_backward`, which both `backward` and `autograd.grad` call."""
        with self._servers.turn():
            return self._backward(engine, outputs, *args, **kwargs)

    def _backward(self, engine: Callable[..., Any], outputs: Any, *args: Any, **kwargs: Any) -> Any:
        gradients, keeps_graph, creates_graph, targets, *rest = args
        if self._depth:  # a reentrant checkpoint, or a backward within the model's forward or within a hook
            with self._running(accumulates=not targets):
                return engine(outputs, *args, **kwargs)
        raise_failure()
        modes = Modes.current(self._device)
        self._training_thread = get_ident()
        with self._at_work():
            self.update_stages()
            self._run_waiting()
            self._send_backwards()
            self.agreement.check_unhooked()
            nodes = nodes_below(outputs) if targets or not self._is_bypassed else set()
            is_paused = any(map(is_pause, nodes))
            self._check_targets(targets, nodes, is_paused=is_paused, creates_graph=creates_graph)
            # A loss may also reach the model through a weight, or through a tensor that a layer has kept. Both parts of
            # such a backward may need the same nodes. Later calls are not paused, and so need only one part.
            has_two_parts = not targets and is_paused and any(map(self._is_of_model, nodes))
            if has_two_parts and self._has_inner_hook:
                raise refusal(
                    "the loss also uses the model's weights or attributes directly, so the backward pass runs in two "
                    "parts, and register_hook or retain_grad would see only partial gradients; remove these calls"
                )
            self._is_bypassed |= has_two_parts or self._has_inner_hook
            keeps_for_both = keeps_graph or (self._is_bypassed and any(map(is_pause, nodes or nodes_below(outputs))))
            with self._running(accumulates=not targets):
                result = engine(outputs, gradients, keeps_for_both, creates_graph, targets, *rest, **kwargs)
            self._waiting = modes, keeps_graph
            if self._is_bypassed or any(not isinstance(output, Tensor) or output.numel() > 1 for output in outputs):
                self._run_waiting(is_late=False)  # the gradients of several values are the program's own tensors
            if self._is_awaited():
                self._await_backward()
            if self._roots:
                self._stamps = self.agreement.stamps()
        return result

    def _is_awaited(self) -> bool:
        """Whether the program waits for a backward on all stages. The first backward shows if later ones need this."""
        return self._has_effects or not self._has_run_backward

    def _await_backward(self) -> None:
        has_reached_model = bool(self._roots or self._awaited)
        try:
            self._run_waiting(is_late=False)
            self._send_backwards()
            self._has_effects |= self.agreement.after_backward(sorted(self._awaited))
        finally:
            self._has_run_backward |= has_reached_model
            self._awaited.clear()

    def before_hook(self, name: str, tensor: Tensor) -> None:
        """Refuse `register_hook` or `retain_grad` where it would see only a part of the tensor's gradient."""
        if self._depth or tensor.grad_fn is None:
            return
        node: Any = tensor.grad_fn
        source = node.edges[tensor.output_nr].node if is_pause(node) else node
        is_of_earlier_stage = isinstance(source, _FromEarlierStages._backward_cls)
        if is_of_earlier_stage or (is_pause(node) and feeds_other_outputs(node, tensor.output_nr)):
            raise refusal(
                f"{name} cannot be used on an intermediate result of the model, whose graph is spread over the "
                "stages; use it on a final output or on an input"
            )
        self._has_inner_hook |= any(map(self._is_of_model, nodes_below([tensor])))

    def _is_of_model(self, node: Any) -> bool:
        is_weight = id(getattr(node, "variable", None)) in self._weights
        return is_weight or isinstance(node, _FromEarlierStages._backward_cls)

    def _check_targets(self, targets: Sequence[Any], nodes: set[Any], *, is_paused: bool, creates_graph: bool) -> None:
        if creates_graph and is_paused and not targets:
            raise refusal("create_graph=True needs the graph of the whole model, which is spread over the stages")
        for target in targets:
            node = target.grad_fn if isinstance(target, Tensor) else target.node
            # The model's other outputs may have been computed from this one, in a part of the graph that is not here.
            is_one_of_several = isinstance(node, _FromEarlierStages._backward_cls) or pauses_several(node)
            is_cut_off = is_paused and node is not None and node not in nodes
            if id(target) in self._weights or is_one_of_several or is_cut_off:
                raise refusal(
                    "torch.autograd.grad and backward(inputs=) cannot target tensors inside the model, whose graph is "
                    "spread over the stages; call backward() and read .grad"
                )

    @contextmanager
    def _running(self, *, accumulates: bool) -> Iterator[None]:
        self._accumulates.append(accumulates)
        try:
            yield
        finally:
            self._accumulates.pop()

    def _run_waiting(self, changes: Changes | None = None, *, overlaps: bool = False, is_late: bool = True) -> None:
        """Run the model's part of the last backward, in the state of that moment; `changes` have been made since."""
        if not self._roots or self._accumulates:
            return
        assert self._waiting is not None
        modes, keeps_graph = self._waiting
        edges, gradients = zip(*self._roots, strict=True)
        self._roots.clear()
        stamps = self._stamps
        self._stamps = []
        self.agreement.check_unwritten(stamps)
        self._is_overlapping = overlaps
        generator = generator_state(self._device)
        try:
            with self.agreement.attributes.undone(changes or {}), modes.applied(self._device):
                torch.autograd.backward(edges, gradients, retain_graph=keeps_graph)
        except Exception as error:
            if not overlaps or isinstance(error, UserError | PeerLost):
                raise
            # The earlier stages have begun the next call. Continuing would give each call its predecessor's results.
            what = f"{type(error).__name__}: {first_line(error)}"
            raise refusal(f"a backward pass failed while overlapping with the model's next call ({what})") from error
        finally:
            self._is_overlapping = False
        if generator_state(self._device) != generator:  # the program's own draws must follow the backward's
            if is_late and not self._is_bypassed:
                logger.warning(
                    "warning: --split: random numbers were drawn during a delayed backward pass, so their order "
                    "differs from a single-process run; later backward passes will not be delayed"
                )
            self._is_bypassed = True

    def _send_gradients(self, graphs: _Graphs, gradients: Sequence[Tensor | None]) -> list[Tensor | None]:
        """Start a backward on the earlier stages; return the gradients of the call's inputs."""
        link = self._link
        accumulates = self._accumulates[-1]
        options = [backward_retains_graph(), accumulates, self._is_awaited(), Modes.current(self._device)]
        parcel = link.parcel()
        nodes = [None if gradient is None else parcel.add(gradient) for gradient in gradients]
        link.send(link.last - 1, GRADIENTS, {"result": nodes}, parcel)
        for handle in graphs.handles:
            # As under 1F1B, each stage is one more call ahead than the next, so that none waits for a gradient.
            lead = link.last - 1 - handle.stage
            to: int | None = handle.stage - 1
            if handle is graphs.handles[0]:
                to = link.last if graphs.has_inputs else None
            self._unsent.append((self._calls + lead, handle, [self.division.number, options, to]))
            if self._is_awaited():
                self._awaited.add(handle.stage)
            if accumulates:
                self._with_gradients.add(handle.stage)
        self._send_backwards(self._calls if self._is_overlapping and not graphs.has_inputs else None)
        if not graphs.has_inputs:
            return []
        nodes, parcel = self._servers.receive(0, GRADIENTS)
        return [None if node is None else parcel.take(node) for node in nodes]

    def _send_backwards(self, until_call: int | None = None) -> None:
        unsent = self._unsent
        self._unsent = []
        for call, handle, arguments in unsent:
            if until_call is None or call <= until_call:
                self._servers.post(handle.stage, "backward", handle.number, *arguments, at_once=True)
            else:
                self._unsent.append((call, handle, arguments))

    def settle(self, read: Any = None) -> None:
        """Complete the backwards that the program has asked for, so that every `.grad` is as in one process.

        Args:
            read: the tensors whose values are about to be read, if this is only a read. A background thread that saves
                them then leaves the backward to the training thread, which would not wait for it with every tensor.
        """
        with self._servers.turn():
            if self._depth or not (self._roots or self._with_gradients):
                return
            if read is None or get_ident() == self._training_thread or self._has_gradient_in(read):
                with self._at_work():
                    self._complete()

    def _has_gradient_in(self, read: Any) -> bool:
        with DisableTorchFunction():
            gradients = {id(GRAD.__get__(tensor)) for tensor in self.agreement.tensors}
        return not gradients.isdisjoint(map(id, tensors_in(read)))

    def _complete(self) -> None:
        if self._roots:
            self._run_waiting(self.agreement.attributes.changes())
        self._send_backwards()
        with Modes.current(self._device).plain().applied(self._device), DisableTorchFunction():
            while self._with_gradients:
                stage = self._with_gradients.pop()
                for position, node in self._servers.ask(stage, "of_model", self.division.number, "gradients")[0]:
                    _accumulate(self.agreement.tensors[position], received_remote(self._servers, stage, node))


class _LastForward(StageForward):
    """The last stage's forward; also records how the model changes the dicts, lists and objects in its arguments.

    Attributes:
        programs_call: the arguments of which the model gets copies.
    """

    programs_call: Call

    @override
    def before_model(self, call: Call) -> None:
        self.containers = list(_containers(self.programs_call, call, set()))

    def take_output(self) -> Any:
        """Return the output, and keep nothing alive until this object is collected."""
        output = self.output
        vars(self).clear()
        return output


def flat_inputs(division: Division, call: Call) -> Tensors:
    """Return the tensors of a call, and also its structure if that differs from the first call's."""
    try:
        return division.batches.flatten(call, any_form=True)
    except UserError as error:
        what = error.problem.replace("batch[0]", "args").replace("batch[1]", "kwargs")
        raise refusal(f"in a call of the model, {what}; pass only tensors, numbers and strings") from None


def check_transforms() -> None:
    """Refuse a call that must see the whole model."""
    if is_jit_tracing() or torch.compiler.is_exporting():
        raise export_refusal()
    if are_functorch_transforms_active() or is_forward_ad_active():
        raise refusal("torch.func and forward-mode gradients cannot pass through the stages; call backward()")


def check_arguments(call: Call) -> None:
    """Refuse arguments that have a state which all stages would change."""
    if (reason := why_not_shared(call)) is not None:
        raise refusal(f"{reason}; remove it")


def why_not_shared(call: Call) -> str | None:
    for argument in leaves(call):
        if is_cache(argument) or isinstance(argument, torch.Generator):
            return f"the model is given a {type(argument).__name__}, which the stages cannot share"
    return None


def export_refusal() -> UserError:
    return refusal(
        "a model that is spread over stages cannot be traced, scripted or exported; export its checkpoint in a run "
        "without heturun"
    )


def _brought_here(remote: Remote) -> Tensor:
    return remote + torch.zeros(remote.shape, dtype=remote.dtype, device=remote.device)  # this keeps its graph


def _containers(original: Any, copy: Any, seen: set[int]) -> Iterator[tuple[Any, Any, Any]]:
    """Yield each dict and list in an argument, its copy, and the copy's present contents."""
    if original is copy or type(original) is not type(copy) or isinstance(copy, Tensor) or id(copy) in seen:
        return
    seen.add(id(copy))
    pairs: list[tuple[Any, Any]] = []
    if isinstance(copy, dict):
        yield original, copy, dict(copy)
        pairs = [(original.get(key), value) for key, value in copy.items()]
    elif isinstance(copy, list | tuple):
        if isinstance(copy, list):
            yield original, copy, list(copy)
        pairs = list(zip(original, copy, strict=False))
    elif hasattr(copy, "__dict__"):
        pairs = [(vars(original), vars(copy))]
    for inner_original, inner_copy in pairs:
        yield from _containers(inner_original, inner_copy, seen)


def _write_back(call: Call, forward: _LastForward, written: Sequence[tuple[int, Tensor]]) -> None:
    """Apply to the program's arguments the changes that the model has made to its copies of them."""
    originals = tensors_in(call)
    for index, value in written:
        if originals[index].requires_grad:
            raise refusal("an input that requires a gradient is modified in place by the model; pass a clone of it")
        with torch.inference_mode(originals[index].is_inference()), torch.no_grad():
            originals[index].copy_(value)
    for original, copy, before in forward.containers:
        if isinstance(copy, dict):
            _write_back_dict(original, copy, before)
        elif list(map(id, copy)) != list(map(id, before)):
            unchanged = dict(zip(map(id, before), original, strict=False))
            original[:] = [unchanged.get(id(element), element) for element in copy]


def _write_back_dict(original: dict[Any, Any], copy: dict[Any, Any], before: dict[Any, Any]) -> None:
    for key in before.keys() - copy.keys():
        original.pop(key, None)
    for key, value in copy.items():
        if key not in before or value is not before[key]:
            original[key] = value


def _accumulate(weight: Tensor, gradient: Tensor) -> None:
    if not isinstance(weight, Remote):  # a tied weight, or a plain tensor
        (gradient,) = fetch([gradient], weight.device)
    if weight.grad is None:
        weight.grad = gradient
    else:
        weight.grad.add_(gradient)
