"""A stage's passes as replays of CUDA graphs, with eager passes for whatever the graphs do not serve.

    micro-batch    0  1  2  3   4   5   6   7  8  9  ...  short
                   eager        captured     replayed     eager        three in flight, so three lanes

A stage captures after its first update, when cuDNN has chosen its kernels and the optimiser has its state. It captures
only inputs whose layout recurs. If a capture fails, or the model keeps changing, the stage stays eager for good.

The watch finds changes after every update, but only in the state that it can reach. So a stage with the user's code
also tries a micro-batch eagerly from time to time, and gives up its graphs if that calls other operators or numbers.
"""

import traceback
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from time import perf_counter
from typing import Any, NamedTuple, override

import torch
from torch import nn

from pipeline.core.log import get_logger
from pipeline.errors import PeerLost, first_line
from pipeline.models.criterion import TensorSums
from pipeline.models.global_rng import kept_generators
from pipeline.models.labels import submit_check
from pipeline.models.python_state import Reachable
from pipeline.models.replay.outputs import active_recorder
from pipeline.models.tensor_access import hook_tables
from pipeline.stage.chunk import Chunk, InFlight
from pipeline.stage.eager_passes import EagerPasses, as_leaves
from pipeline.stage.graphs.capture import CHANGING_GRADIENTS, Captures, NotCapturable
from pipeline.stage.graphs.constant_inputs import Constants, find_constants, with_constants
from pipeline.stage.graphs.pair import Given, GraphPair, Layout
from pipeline.stage.graphs.watch import StageState
from pipeline.stage.rng import GENERATOR_LOCK, Seeds
from pipeline.transport.protocol import Tensors

logger = get_logger(__name__)

RECENT_LAYOUTS = 16
RECURRENCES = 4  # a layout is captured once this many of a chunk's recent micro-batches have had it
MAX_LAYOUTS = 4  # per chunk
MAX_PAIRS = 64
SHORT_LIFE = 16  # updates; graphs that a change of the model outdates sooner have not repaid their capture
MAX_SHORT_LIVES = 2
MIN_CHECK_INTERVAL = 4  # updates between two eager trials of a layout; the interval grows with the graphs' age
MAX_CHECK_INTERVAL = 100


class _Replay(NamedTuple):
    """A micro-batch whose forward was replayed: its lane and graphs, and what that forward was given."""

    lane: int
    pair: GraphPair
    given: Given


class GraphedPasses(EagerPasses):
    """Replays passes where it can, with the same results as `EagerPasses`, whose arguments it takes.

    Attributes:
        eager_reason: why the stage has given up graphs, or None.
        replayed: the number of forwards that were replayed.
    """

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        assert self._options.graphs is not None
        self._graph_options = self._options.graphs
        self.eager_reason: str | None = None
        self.replayed = 0
        self._captures: Captures | None = None
        self._is_outdated = False  # whether `_captures` may only finish the micro-batches in flight
        self._may_have_changed = False
        self._replays: dict[tuple[int, int], _Replay] = {}  # by chunk and micro-batch
        self._recent = [deque[Layout](maxlen=RECENT_LAYOUTS) for _ in self._chunks]
        self._unused: list[list[int]] = [[] for _ in self._chunks]  # the outputs that last got no gradient, by chunk
        self._updates = 0
        self._captured_at = 0  # `_updates` when `_captures` was made
        self._short_lives = 0
        self._checked_at: dict[tuple[int, Layout], int] = {}  # `_updates` when a layout's graphs were last known right
        self._step = 0  # the run's count of updates, which includes those before a resume
        self._has_named_kernels = False
        self._stream = torch.cuda.Stream(self._device)  # type: ignore[no-untyped-call]
        self._loss_scale = (1.0, torch.ones((), device=self._device))

    @override
    def expect_changes(self) -> None:
        self._may_have_changed = True

    @override
    def updated(self, step: int) -> None:
        self._updates += 1
        self._step = step

    @override
    def close(self) -> None:
        self._replays.clear()
        self._captures = None

    # --- the passes

    @override
    def forward(
        self, microbatch: int, inputs: Tensors, targets: Tensors, counts: Any, chunk: int, name: int
    ) -> Tensors:
        local = self._chunks[chunk]
        is_needed = self.eager_reason is None or local.criterion is None  # later stages may still have graphs
        if local.segment is None or not is_needed or active_recorder() is not None:
            return self._forward(microbatch, inputs, targets, counts, chunk, name, ())
        constants = find_constants(local.segment.instance.recipe.batches, inputs, is_first=local.first)
        outputs = self._forward(microbatch, inputs, targets, counts, chunk, name, constants)
        return outputs if local.criterion is not None else with_constants(outputs, constants)

    def _forward(
        self,
        microbatch: int,
        inputs: Tensors,
        targets: Tensors,
        counts: Any,
        chunk: int,
        name: int,
        constants: Constants,
    ) -> Tensors:
        self._drop_outdated()
        if self.eager_reason is not None or self._is_outdated or active_recorder() is not None:
            return super().forward(microbatch, inputs, targets, counts, chunk, name)
        local = self._chunks[chunk]
        given = Given(self._on_device(inputs, local), targets, tuple(counts or ()), constants)
        busy = {replay.lane for (other, _), replay in self._replays.items() if other == chunk}
        lane = next(lane for lane in range(len(busy) + 1) if lane not in busy)
        self.paused_s += self._weights.reach()
        entry = self._begin((), (), None, name)
        pair = self._pair_for(chunk, lane, given, entry)
        if pair is None:
            self._weights.release(entry.version)
            self._drop_outdated()
            return super().forward(microbatch, given.inputs, targets, counts, chunk, name)

        assert self._captures is not None
        self._captures.weights.load(entry)
        with self._state.lock, GENERATOR_LOCK:
            outputs, sums = pair.replay_forward(given, self._seeds_of(entry).seed_of)
        for check in pair.label_checks:
            submit_check(check._replace(labels=check.labels.clone()))
        self._add_sums(sums)
        local.in_flight[microbatch] = entry
        self._replays[chunk, microbatch] = _Replay(lane, pair, given if pair.overwrites_inputs else pair.given)
        self.replayed += 1
        return outputs

    @override
    def backward(self, microbatch: int, gradients: Tensors, chunk: int) -> Tensors:
        replay = self._replays.pop((chunk, microbatch), None)
        if replay is None:
            self._unused[chunk] = [position for position, gradient in enumerate(gradients) if not gradient.numel()]
            return super().backward(microbatch, gradients, chunk)
        captures = self._captures
        assert captures is not None
        local = self._chunks[chunk]
        pair = replay.pair
        if local.criterion is not None:
            gradients = (self._loss_gradient(),)
        elif not pair.starts_from(gradients):
            self._give_up(CHANGING_GRADIENTS)
            self._repeat_eagerly(local, local.in_flight[microbatch], replay.given, captures)
            return super().backward(microbatch, gradients, chunk)

        entry = local.in_flight.pop(microbatch)
        captures.weights.load(entry)
        with self._tied.accumulating(chunk):
            captures.gradients.take_over(chunk, pair.slots)
            pair.replay_backward(gradients)
        for loan, gradient in zip(self._tied.borrowed, pair.gradients.of_loans, strict=True):
            if gradient is not None:
                loan.gradient = gradient.clone() if loan.gradient is None else loan.gradient.add_(gradient)
        self._weights.release(entry.version)
        if local.first:
            return ()
        no_gradient = torch.empty(0, device=self._device)
        return tuple(no_gradient if gradient is None else gradient.clone() for gradient in pair.gradients.of_inputs)

    @override
    def abandon(self, microbatch: int, chunk: int) -> None:
        if self._replays.pop((chunk, microbatch), None) is not None:
            self._is_outdated = True  # its lane's outputs may still be on their way
        super().abandon(microbatch, chunk)

    def _loss_gradient(self) -> torch.Tensor:
        """Return the loss scale on the device."""
        scale, tensor = self._loss_scale
        if scale != self._scaler.scale:
            self._loss_scale = self._scaler.scale, tensor.fill_(self._scaler.scale)
        return tensor

    def _repeat_eagerly(self, local: Chunk, entry: InFlight, given: Given, captures: Captures) -> None:
        """Give a replayed micro-batch an autograd graph, by running its forward again without a trace."""
        entry.inputs = as_leaves(given.cloned().inputs, local)
        with (
            self._state.lock,
            kept_generators(self._device),
            captures.leaving_no_trace(),
            self._tied.installed(entry.loans),
            self._weights.installed(entry.version),
        ):
            entry.outputs, _ = self._compute(local, entry, entry.inputs, self._seeds_of(entry))

    # --- capturing

    def _pair_for(self, chunk: int, lane: int, given: Given, entry: InFlight) -> GraphPair | None:
        """Return a lane's graphs for these inputs, capturing them if that is due; None if the pass is to be eager."""
        layout = given.layout
        recent = self._recent[chunk]
        recent.append(layout)
        pairs = {} if self._captures is None else self._captures.pairs
        lanes = pairs.get((chunk, layout))
        if lanes is not None and lane in lanes:
            if not self._is_check_due(chunk, layout):
                return lanes[lane]
            return self._attempt(partial(self._check, chunk, lanes[lane], given, entry))
        if not self._updates or sum(map(len, pairs.values())) >= MAX_PAIRS:
            return None
        if lanes is None and (
            recent.count(layout) < RECURRENCES or sum(key[0] == chunk for key in pairs) >= MAX_LAYOUTS
        ):
            return None
        return self._attempt(partial(self._capture, chunk, lane, given, entry))

    def _attempt(self, trials: Callable[[], GraphPair | None]) -> GraphPair | None:
        """Return the result of a capture or a check, whose time is not the pass's; None if it fails."""
        began = perf_counter()
        try:
            return trials()
        except NotCapturable as obstacle:
            self._give_up(str(obstacle))
        except torch.OutOfMemoryError:
            self._give_up("its graphs do not fit into the GPU's memory")
        except PeerLost:
            raise
        except Exception as error:  # the eager pass raises it again if it is the model's own
            logger.debug(traceback.format_exc())
            self._give_up(f"its capture failed ({first_line(error)})")
        finally:
            self.paused_s += perf_counter() - began
            self.captures += 1
        return None

    def _capture(self, chunk: int, lane: int, given: Given, entry: InFlight) -> GraphPair:
        if self._captures is None:
            self._captures = self._new_captures()
        captures = self._captures
        captures.weights.load(entry)
        with self._state.lock, GENERATOR_LOCK:
            pair = captures.capture(chunk, lane, given, self._seeds_of(entry).seed_of, self._unused[chunk])
        self._checked_at.setdefault((chunk, given.layout), self._updates)
        other_kernels = captures.references[chunk, given.layout].other_kernels
        if other_kernels is not None and not self._has_named_kernels:
            self._has_named_kernels = True
            who = self._graph_options.waiter.who
            logger.warning(f"warning: the CUDA graphs of {who} may be slower than eager passes, since {other_kernels}")

        # A short batch runs eagerly beside the pools; where shapes vary, any micro-batch in flight may.
        window = self._chunks[chunk].window
        eager = window if len(set(self._recent[chunk])) > 2 else min(window, self._graph_options.microbatches)
        free_bytes, _ = torch.cuda.mem_get_info(self._device)
        if free_bytes < eager * captures.pass_bytes:
            raise NotCapturable("its graphs would leave too little memory for a short batch or a validation")
        return pair

    def _new_captures(self) -> Captures:
        if self._recomputes:
            raise NotCapturable("its layers use activation checkpointing")
        if self._weights.has_users_hooks() or any(any(hook_tables(loan.leaf)) for loan in self._tied.borrowed):
            raise NotCapturable("its parameters have gradient hooks")
        state = _state_of(self._chunks)
        if state.opaque is not None:
            raise NotCapturable(f"its code uses {state.opaque}, in which heturun could not notice a change")
        self._captured_at = self._updates
        self._checked_at.clear()
        return Captures(
            self._chunks,
            self._weights,
            self._tied,
            self._compute_given,
            state,
            device=self._device,
            amp=self._options.amp,
            stream=self._stream,
            options=self._graph_options,
        )

    def _compute_given(self, local: Chunk, given: Given, seeds: Seeds) -> tuple[Tensors, TensorSums]:
        entry = InFlight(0, given.inputs, (), self._weights.newest, (), given.targets, given.counts)
        result = self._compute(local, entry, given.inputs, seeds)
        if entry.seeds is not None and entry.seeds.in_checkpoints:
            raise NotCapturable("its layers use activation checkpointing")
        return result

    # --- going back to eager passes

    def _is_check_due(self, chunk: int, layout: Layout) -> bool:
        if self._graph_options.is_code_known:
            return False
        checked_at = self._checked_at[chunk, layout]
        interval = min(max(checked_at - self._captured_at, MIN_CHECK_INTERVAL), MAX_CHECK_INTERVAL)
        return self._updates >= checked_at + interval

    def _check(self, chunk: int, pair: GraphPair, given: Given, entry: InFlight) -> GraphPair | None:
        """Return `pair` if an eager trial of this micro-batch still does what its graphs do."""
        assert self._captures is not None
        self._captures.weights.load(entry)
        try:
            with self._state.lock, GENERATOR_LOCK:
                is_comparable = self._captures.check(chunk, pair, given)
        except NotCapturable as difference:
            first_doubtful = self._step - (self._updates - min(self._checked_at.values())) + 1
            doubt = f"its graphs have missed that change, so the updates from {first_doubtful:,} on may be wrong"
            self._give_up(str(difference), doubt=doubt)
            return None
        if not is_comparable:
            self._give_up("its model chooses other kernels for some batches of the same shape")
            return None
        self._checked_at[chunk, given.layout] = self._updates
        return pair

    def _drop_outdated(self) -> None:
        """Stop using graphs that no longer match the model, and free them once none is in flight."""
        captures = self._captures
        if captures is None:
            return
        if captures.weights.is_outdated:
            self._is_outdated = True
        if self._may_have_changed and not self._is_outdated:
            self._may_have_changed = False
            captures.weights.forget_loans()
            changed = captures.watch.change()
            if changed is not None:
                self._is_outdated = True
                self._short_lives += self._updates - self._captured_at < SHORT_LIFE
                if self._short_lives > MAX_SHORT_LIVES:
                    self._give_up(f"{changed} keeps changing")
        if self._is_outdated and not self._replays:
            self._is_outdated = False
            self._captures = None
            captures.close()
            del captures
            torch.cuda.empty_cache()

    def _give_up(self, reason: str, *, doubt: str | None = None) -> None:
        if self.eager_reason is None:
            line = f"{self._graph_options.waiter.who} runs without CUDA graphs, since {reason}"
            if doubt is None:
                logger.info(line)
            else:
                logger.warning(f"warning: {line}; {doubt}")
            self.eager_reason = reason
        self._is_outdated = self._captures is not None


def _state_of(chunks: Sequence[Chunk]) -> StageState:
    """Return the modules of these chunks, and what their code, their hooks and the loss refer to."""
    segments = [chunk.segment for chunk in chunks if chunk.segment is not None]
    if segments:
        instance = segments[0].instance
        reachable = segments[0].reachable([unit for segment in segments for unit in segment.units], code=True)
        elsewhere = set(map(id, instance.model.modules())) - reachable.modules.keys()
        return StageState(reachable, {"the loss": instance.recipe.loss}, elsewhere)
    blocks = nn.ModuleDict({str(block.index): block.module for chunk in chunks for block in chunk.blocks})
    criterion = next((chunk.criterion for chunk in chunks if chunk.criterion is not None), None)
    return StageState(Reachable(blocks, {"loss": criterion}), {"the loss": criterion})
