"""Capture a micro-batch's passes as a pair of graphs, and compare the pair with eager passes.

    eager   eager   capture   replay        all on the same inputs, weights and seeds
      └─noise─┴───difference────┘

None of the four leaves a trace: gradients come from `autograd.grad`, so no hook or collective runs, and generators,
accumulated gradients and all else that a pass writes are restored.

The second eager pass is kept as the `Reference`, against which later ones show what the watch cannot see.
"""

import gc
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from pipeline.core.signatures import signature_of
from pipeline.models.boundary import is_differentiable
from pipeline.models.criterion import TensorSums
from pipeline.models.global_rng import kept_generators
from pipeline.models.labels import listed_checks
from pipeline.models.tensor_access import autograd_graph
from pipeline.stage.blocks import GraphOptions
from pipeline.stage.chunk import Chunk
from pipeline.stage.eager_passes import as_leaves
from pipeline.stage.graphs.comparison import NOISE_MARGIN, PassResults, agree, precision_floor
from pipeline.stage.graphs.constant_inputs import answering_reads
from pipeline.stage.graphs.memory import FixedGradients, FixedWeights
from pipeline.stage.graphs.operators import CapturedOperators, Operators, TrialOperators, address_of, view_key
from pipeline.stage.graphs.pair import Given, Gradients, GraphPair, Layout
from pipeline.stage.graphs.seeds import GraphSeeds, NotedSeeds
from pipeline.stage.graphs.watch import ModelWatch, StageState
from pipeline.stage.recompute import ForwardState
from pipeline.stage.rng import Seeds, python_and_numpy_states
from pipeline.stage.tied_weights import TiedWeights
from pipeline.stage.weights import Weights
from pipeline.torch_internals import compiled_frames
from pipeline.transport.protocol import Tensors

TRIAL_GRADIENT = 1 / 64  # scale of the random gradients in a comparison; sums of them stay within float16
REPLAY_DIFFERS = "a replay differs from an eager pass"
CHANGING_GRADIENTS = "the next stage does not always send gradients for the same outputs"

Compute = Callable[[Chunk, Given, Seeds], tuple[Tensors, TensorSums]]  # runs a forward with the installed weights


class NotCapturable(Exception):
    """A replay would not do what an eager pass does. The message completes "the stage runs eagerly, since ..."."""


class _Forward(NamedTuple):
    """A forward with its autograd graph."""

    inputs: Tensors
    outputs: Tensors
    sums: TensorSums

    @property
    def floating(self) -> list[Tensor]:
        return [output for output in self.outputs if is_differentiable(output)]


class _Trial(NamedTuple):
    """An eager pass: what it has computed, from which gradients of its outputs, and with which operators.

    Attributes:
        products: the `Operators.products` of its forward.
    """

    results: PassResults
    upstream: list[Tensor | None]
    operators: Operators
    products: Counter[str]


@dataclass(kw_only=True)
class Reference:
    """The eager pass with which a layout's graphs agree.

    Attributes:
        unused: as in `Captures.capture`.
        noise: by how much two eager passes differ.
        other_kernels: how the graphs' matrix products and attention differ from the pass's, as a clause; or None.
    """

    operators: Operators
    seed_of: Callable[[int], int]
    unused: Collection[int]
    noise: Tensor
    other_kernels: str | None


class Captures:
    """A stage's graphs and their memory. They are freed together, since torch gives them one workspace of cuBLAS.

    Args:
        state: what the stage's passes can reach.
        amp: the autocast dtype, if any.
        stream: the stream to capture on, which no other graphs use.

    Attributes:
        pairs: (chunk, layout) -> lane -> pair. Each micro-batch in flight has a lane, with a memory pool of its own.
        references: (chunk, layout) -> the eager pass of its first capture.
        pass_bytes: the most memory that one capture has taken, which is about what an eager pass needs.
    """

    def __init__(
        self,
        chunks: Sequence[Chunk],
        weights: Weights,
        tied: TiedWeights,
        compute: Compute,
        state: StageState,
        *,
        device: torch.device,
        amp: torch.dtype | None,
        stream: torch.cuda.Stream,
        options: GraphOptions,
    ) -> None:
        self.pairs: dict[tuple[int, Layout], dict[int, GraphPair]] = {}
        self.references: dict[tuple[int, Layout], Reference] = {}
        self.pass_bytes = 0
        self.weights = FixedWeights(weights, tied, (module for _, module in state.reachable.modules.values()))
        self.gradients = FixedGradients(weights, tied, len(chunks))
        self.watch = ModelWatch(state, self.weights.parameters)
        self._blocks = nn.ModuleList(module for chunk in chunks for _, module in chunk.modules)
        self._state = state
        self._forward_state = ForwardState(state.reachable, self._blocks)
        self._written: dict[object, Tensor] = {}  # what a pass may write, other than the blocks' own buffers
        of_blocks = set(map(id, self._blocks.buffers()))
        self._note_written([tensor for tensor in state.writable if id(tensor) not in of_blocks])
        self._chunks = chunks
        self._num_slots = len(weights.slots)
        self._compute = compute
        self._device = device
        self._floor = precision_floor([amp, *(parameter.dtype for parameter in self._blocks.parameters())])
        self._options = options
        self._generator = torch.cuda.default_generators[device.index or 0]
        self._stream = stream
        self._operands: dict[int, Tensor] = {}  # what the graphs read, kept alive
        self._graphs: list[torch.cuda.CUDAGraph] = []  # includes those of a failed capture
        self._pools: dict[tuple[int, int] | None, Any] = {}  # by chunk and lane; None for all backward graphs
        self._upstream: dict[tuple[int, Layout], list[Tensor | None]] = {}  # the lanes share these buffers

    def capture(
        self, chunk: int, lane: int, given: Given, seed_of: Callable[[int], int], unused: Collection[int]
    ) -> GraphPair:
        """Return a new pair for a lane. The caller has loaded `weights`, and holds the generators' lock.

        Args:
            unused: the floating-point outputs, by position, for which the next stage sends no gradient.

        Raises:
            NotCapturable: the pair would not equal eager passes. Other errors come from the model, or from CUDA.
        """
        with kept_generators(self._device), listed_checks():
            pair, reference, is_equal = self._capture_and_compare(chunk, lane, given, seed_of, unused)
        self._free_cached_memory()
        if reference.other_kernels is not None and (self._options.is_automatic or not is_equal):
            raise NotCapturable(reference.other_kernels)
        if not is_equal:
            raise NotCapturable(REPLAY_DIFFERS)
        self.pairs.setdefault((chunk, given.layout), {})[lane] = pair
        self.references.setdefault((chunk, given.layout), reference)
        return pair

    def _capture_and_compare(
        self, chunk: int, lane: int, given: Given, seed_of: Callable[[int], int], unused: Collection[int]
    ) -> tuple[GraphPair, Reference, Tensor]:
        noted = NotedSeeds(self._generator, seed_of)
        first = self._run_eagerly(chunk, given, noted, partial(self._draw_gradients, unused))
        gradients = first.upstream
        expected = self._run_eagerly(chunk, given, NotedSeeds(self._generator, seed_of), lambda _: gradients)
        noise = expected.results.distance_from(first.results)
        del first
        upstream = self._upstream.setdefault((chunk, given.layout), gradients)
        if [buffer is None for buffer in upstream] != [gradient is None for gradient in gradients]:
            raise NotCapturable(CHANGING_GRADIENTS)
        self._free_cached_memory()
        reserved_bytes = torch.cuda.memory_reserved(self._device)
        captured = CapturedOperators(is_compiled=compiled_frames() > 0)
        pair = self._capture(chunk, lane, given, GraphSeeds(self._generator, noted), upstream, captured)
        captured.erase_results()
        self._operands |= captured.operands
        self.pass_bytes = max(self.pass_bytes, torch.cuda.memory_reserved(self._device) - reserved_bytes)
        other_kernels = _other_kernels(captured.products, expected.products)
        reference = Reference(
            operators=expected.operators, seed_of=seed_of, unused=unused, noise=noise, other_kernels=other_kernels
        )
        replayed = self._replay(chunk, pair, given, seed_of, gradients)
        return pair, reference, agree(replayed, expected.results, noise, self._floor)

    def check(self, chunk: int, pair: GraphPair, given: Given) -> bool:
        """Run a micro-batch eagerly, without a trace. The caller has loaded `weights`, and holds the generators' lock.

        Returns:
            False if the two cannot be compared, since this micro-batch's values select other kernels.

        Raises:
            NotCapturable: it does something other than `pair`, or than the pass that `pair` was captured from.
        """
        reference = self.references[chunk, given.layout]
        compilations = compiled_frames()
        with kept_generators(self._device), listed_checks():
            seeds = NotedSeeds(self._generator, reference.seed_of)
            trial = self._run_eagerly(chunk, given, seeds, partial(self._draw_gradients, reference.unused))
            if compiled_frames() > compilations:
                raise NotCapturable("one of its blocks had to be compiled again")
            # A library may branch on the data in an eager pass, and compute the same without a branch in a capture.
            may_branch = trial.operators.reads != reference.operators.reads
            difference = trial.operators.difference_from(reference.operators)
            if difference is not None and not may_branch:
                raise NotCapturable(difference)

            # Operators do not show a replaced tensor, or the numbers of a kernel that Python launches itself.
            replayed = self._replay(chunk, pair, given, reference.seed_of, trial.upstream)
            is_equal = agree(replayed, trial.results, reference.noise, self._floor)
            self._wait_for_passes()
            if is_equal:
                return True
            if may_branch and trial.operators.products != reference.operators.products:
                return False
            seeds = NotedSeeds(self._generator, reference.seed_of)
            again = self._run_eagerly(chunk, given, seeds, lambda _: trial.upstream)
            noise = again.results.distance_from(trial.results)  # it may have grown since the capture
            if replayed.distance_from(trial.results) <= NOISE_MARGIN * noise:
                return True
        raise NotCapturable(difference or REPLAY_DIFFERS)

    def close(self) -> None:
        """Free the graphs and their memory, before the stream captures others."""
        self._wait_for_device()  # freeing a graph waits for it without a deadline
        self.pairs.clear()
        self._upstream.clear()
        self._operands.clear()
        for graph in self._graphs:
            graph.reset()

    def _wait_for_passes(self) -> None:
        self._options.waiter.wait_stream(torch.cuda.current_stream(self._device), "the passes before a capture")

    def _wait_for_device(self) -> None:
        self._wait_for_passes()
        self._options.settle_transfers()

    def _free_cached_memory(self) -> None:
        """Return cached blocks to the driver, since a graph's pool cannot use them. That waits without a deadline."""
        self._wait_for_device()
        torch.cuda.empty_cache()

    # --- what eager passes and a capture share

    def _note_written(self, tensors: Sequence[Tensor]) -> None:
        self._written |= {view_key(tensor): tensor for tensor in tensors if 0 not in tensor.stride()}

    @contextmanager
    def leaving_no_trace(self) -> Iterator[None]:
        """Restore afterwards the attributes, variables and tensors that a pass may change."""
        tensors = [tensor.data for tensor in self._written.values()]
        copies = [tensor.clone() for tensor in tensors]
        with ExitStack() as stack:
            stack.callback(self._forward_state.save())
            stack.callback(self._state.save_further())
            for tensor, copy in zip(tensors, copies, strict=True):
                stack.callback(_write_back, tensor, copy)
            yield

    def _forward(self, chunk: int, given: Given, seeds: Seeds) -> _Forward:
        local = self._chunks[chunk]
        inputs = as_leaves(given.inputs, local)
        return _Forward(inputs, *self._compute(local, given._replace(inputs=inputs), seeds))

    def _backward(self, forward: _Forward, leaves: Sequence[Tensor], upstream: Sequence[Tensor | None]) -> Gradients:
        inputs = [tensor for tensor in forward.inputs if tensor.requires_grad]
        roots = [output for output, gradient in zip(forward.floating, upstream, strict=True) if gradient is not None]
        trained = [tensor for tensor in (*inputs, *leaves) if tensor.requires_grad]
        found: dict[int, Tensor | None] = {}
        if roots:
            gradients = [gradient for gradient in upstream if gradient is not None]
            results = torch.autograd.grad(roots, trained, gradients, allow_unused=True)
            found = dict(zip(map(id, trained), results, strict=True))
        of_leaves = [found.get(id(leaf)) for leaf in leaves]
        of_inputs = [found.get(id(tensor)) for tensor in inputs]
        return Gradients(of_inputs, of_leaves[: self._num_slots], of_leaves[self._num_slots :])

    def _results(self, outputs: Tensors, sums: TensorSums, gradients: Gradients) -> PassResults:
        # Counts of correct predictions are left out, since rounding may flip a near tie.
        totals = [value for value in sums.values() if value.is_floating_point()]
        buffers = [buffer.clone() for buffer in self._blocks.buffers() if buffer.is_cuda]
        values = [tensor.detach() for tensor in (*outputs, *totals, *buffers)]
        return PassResults(values, gradients.of_inputs, [*gradients.of_slots, *gradients.of_loans])

    # --- the four passes

    def _run_eagerly(
        self, chunk: int, given: Given, seeds: Seeds, gradients_for: Callable[[_Forward], list[Tensor | None]]
    ) -> _Trial:
        """Run both passes."""
        host_generators = torch.get_rng_state(), python_and_numpy_states()
        weights = self.weights.tensors
        weights_before = [tensor.clone() for tensor in weights]
        reached = {address_of(tensor) for _, tensor in self._state.tensors.values()}
        operators = TrialOperators(reached if compiled_frames() else None)
        with self.leaving_no_trace():
            try:
                with self.weights.installed() as leaves:
                    with operators:
                        forward = self._forward(chunk, given.cloned(), seeds)
                    products = operators.products.copy()
                    _check_leaves(forward, leaves)
                    upstream = gradients_for(forward)
                    with operators:
                        gradients = self._backward(forward, leaves, upstream)
                    results = self._results(forward.outputs, forward.sums, gradients)
                changed = self.watch.change()
            finally:
                has_kept_weights = self._restore_weights(weights, weights_before)
                written = operators.undo_writes()
                self._note_written(written)
        if changed is not None:
            raise NotCapturable(f"its passes change {changed}")
        if (
            not torch.equal(host_generators[0], torch.get_rng_state())
            or host_generators[1] != python_and_numpy_states()
        ):
            raise NotCapturable("its forward draws random numbers on the CPU")
        if not has_kept_weights:
            raise NotCapturable("its forward writes to trained weights")
        if any(tensor.is_cpu for tensor in written):
            raise NotCapturable("its passes write to a tensor in host memory")
        return _Trial(results, upstream, operators, products)

    def _restore_weights(self, weights: Sequence[Tensor], before: Sequence[Tensor]) -> bool:
        """Return whether the weights are as before. Only if not are they written, since a mixer may be reading them."""
        are_unchanged = [tensor.eq(copy).all() for tensor, copy in zip(weights, before, strict=True)]
        self._wait_for_passes()
        if all(are_unchanged):
            return True
        for tensor, copy in zip(weights, before, strict=True):
            tensor.copy_(copy)
        return False

    def _draw_gradients(self, unused: Collection[int], forward: _Forward) -> list[Tensor | None]:
        """Return random gradients for the outputs, and leave the generator as it is for a backward that draws."""
        state = self._generator.get_state()
        gradients: list[Tensor | None] = []
        for position, output in enumerate(forward.floating):
            if not output.requires_grad or position in unused:
                gradients.append(None)
            elif output.dim() == 0:
                gradients.append(torch.ones_like(output))
            else:
                gradients.append(torch.randn_like(output).mul_(TRIAL_GRADIENT))
        self._generator.set_state(state)
        return gradients

    def _capture(
        self,
        chunk: int,
        lane: int,
        given: Given,
        seeds: GraphSeeds,
        upstream: Sequence[Tensor | None],
        operators: Operators,
    ) -> GraphPair:
        fixed = given.cloned()
        versions = [tensor._version for tensor in fixed.tensors]
        with self.leaving_no_trace(), self.weights.installed() as leaves, listed_checks() as label_checks:
            with self._capturing((chunk, lane), seeds) as forward_graph, operators, self._answering(chunk, fixed):
                forward = self._forward(chunk, fixed, seeds)
            pair = GraphPair(
                given=fixed,
                seeds=seeds,
                forward=forward_graph,
                outputs=tuple(output.detach() for output in forward.outputs),
                sums=forward.sums,
                label_checks=label_checks,
                overwrites_inputs=versions != [tensor._version for tensor in fixed.tensors],
                requires_grad=[output.requires_grad for output in forward.floating],
                upstream=upstream,
            )
            # A single lane's backward can reuse the activations that it frees. Several lanes share a pool instead.
            has_one_lane = sum(local.window for local in self._chunks) == 1
            with ExitStack() as stack:
                if any(gradient is not None for gradient in pair.upstream):
                    pair.backward = stack.enter_context(self._capturing((chunk, lane) if has_one_lane else None, None))
                # Under a dispatch mode, torch would take slower, out-of-place forms of some gradients.
                gradients = self._backward(forward, leaves, pair.upstream)
                pair.slots = [slot for slot, gradient in enumerate(gradients.of_slots) if gradient is not None]
                if pair.slots:
                    reached = [gradient for gradient in gradients.of_slots if gradient is not None]
                    torch._foreach_add_(self.gradients.of(chunk, pair.slots), reached)
            pair.gradients = gradients._replace(of_slots=())
        return pair

    def _answering(self, chunk: int, fixed: Given) -> AbstractContextManager[None]:
        """Let a capture read its constant inputs, unless the code is compiled: that reads in no pass."""
        local = self._chunks[chunk]
        is_whole = local.first and local.criterion is not None
        if local.segment is None or (is_whole and local.segment.instance.is_compiled):
            return nullcontext()
        return answering_reads(fixed.inputs, fixed.constants)

    @contextmanager
    def _capturing(self, pool: tuple[int, int] | None, seeds: GraphSeeds | None) -> Iterator[torch.cuda.CUDAGraph]:
        """Capture the body's kernels. `torch.cuda.graph` would wait for the whole device, without a deadline."""
        graph = _new_graph(() if seeds is None else list(seeds.generators.values()))
        self._graphs.append(graph)
        if pool not in self._pools:
            self._pools[pool] = torch.cuda.graph_pool_handle()
        with ExitStack() as stack:
            if gc.isenabled():  # freeing another graph or pinned memory would break the capture
                gc.disable()
                stack.callback(gc.enable)
            self._stream.wait_stream(torch.cuda.current_stream(self._device))
            stack.enter_context(torch.cuda.stream(self._stream))
            # Other threads go on querying events and pinning memory.
            graph.capture_begin(pool=self._pools[pool], capture_error_mode="thread_local")
            try:
                try:
                    yield graph
                finally:
                    if seeds is not None:
                        seeds.end_capture()
            except BaseException:
                with suppress(RuntimeError):  # it only reports that the capture is broken; the first error says why
                    graph.capture_end()
                raise
            graph.capture_end()

    def _replay(
        self,
        chunk: int,
        pair: GraphPair,
        given: Given,
        seed_of: Callable[[int], int],
        upstream: Sequence[Tensor | None],
    ) -> PassResults:
        buffers = self.gradients.of(chunk, pair.slots)
        accumulated = [buffer.clone() for buffer in buffers]
        of_slots: list[Tensor | None] = [None] * self._num_slots
        try:
            for buffer in buffers:
                buffer.zero_()
            with self.leaving_no_trace():
                outputs, sums = pair.replay_forward(given, seed_of)
                pair.replay_backward(tuple(torch.empty(0) if gradient is None else gradient for gradient in upstream))
                for slot, buffer in zip(pair.slots, buffers, strict=True):
                    of_slots[slot] = buffer.clone()
                return self._results(outputs, sums, pair.gradients._replace(of_slots=of_slots))
        finally:
            for buffer, before in zip(buffers, accumulated, strict=True):
                buffer.copy_(before)


def _new_graph(generators: Sequence[torch.Generator]) -> torch.cuda.CUDAGraph:
    """Return a graph that may draw from these generators and the default one."""
    if "num_rng_states" in signature_of(torch.cuda.CUDAGraph.__new__).parameters:  # torch 2.14 has no limit
        return torch.cuda.CUDAGraph(num_rng_states=len(generators) + 1)
    return torch.cuda.CUDAGraph()


def _write_back(tensor: Tensor, values: Tensor) -> None:
    if tensor.is_cuda or not torch.equal(tensor, values):  # host memory may be mapped for reading only
        tensor.copy_(values)


def _other_kernels(captured: Counter[str], eager: Counter[str]) -> str | None:
    """Describe how a capture's matrix products and attention differ from an eager pass's; None if they do not."""
    if captured == eager:
        return None
    added = ", ".join(captured - eager) or "nothing"
    dropped = ", ".join(eager - captured) or "nothing"
    return f"its model calls {added} in place of {dropped} during a capture"


def _check_leaves(forward: _Forward, leaves: Sequence[Tensor]) -> None:
    """Refuse a forward that reaches a tensor whose gradient the graphs would lose, as a closure over a weight does."""
    known = set(map(id, (*forward.inputs, *leaves)))
    for node in autograd_graph(output.grad_fn for output in forward.outputs):
        if hasattr(node, "variable") and id(node.variable) not in known:
            raise NotCapturable("its forward uses a trained tensor other than through the attribute of a module")
