"""The host of a simulated GPU: it walks the ordered program, and queues each action for the device.

    host      F4 XB . B1 F5 XB . . . B2            launching takes time, and a receive waits for the peer's header
    device      [ F4 ][  B1  ][ F5 ]  [  B2  ]     an action ends no sooner than its launch

The host runs at most `queued_forwards` ahead. While it waits for a result of its device, it launches no receive, so
its neighbours' transfers stand still. A computation takes longer by the share of SMs that transfers hold meanwhile.

Without a host, sends would be free, and the simulation would hide stalls and blocking rounds that NCCL does not.
"""

from collections import deque
from collections.abc import Callable, Collection
from functools import partial
from math import inf
from typing import NamedTuple

from pipeline.core.actions import Action, Op
from pipeline.core.launch_costs import MIN_QUEUED_FORWARDS, queued_forwards
from pipeline.placement import Place
from pipeline.schedules.orders import Program
from pipeline.schedules.prediction import has_gradients_to_predict
from pipeline.simulation.events.engine import Engine, Machine, VirtualCondition
from pipeline.simulation.perf.communicator import SharedSms, TransferKernel
from pipeline.simulation.perf.job import TimedJob
from pipeline.simulation.perf.transport import Lane, TimedPipe

# The shares of a stage's `launch_s`.
LAUNCH_SHARES = {Op.FORWARD: 0.5, Op.BACKWARD: 0.5, Op.BACKWARD_INPUTS: 0.25, Op.BACKWARD_WEIGHTS: 0.25}


class _Transfer(NamedTuple):
    """A kernel that waits for the computations before it; it sends what they have queued on `outgoing`."""

    kernel: TransferKernel
    outgoing: Lane | None


class GpuHost:
    """The training thread of one worker, as a task next to its device's task.

    Args:
        blocking: the operations for whose end the host waits.
        codec_s: the host's time to launch the kernels of all-reduce's codec for one update.
        microbatch_s, averages_in_background: as for `RunAheadLimit`.

    Attributes:
        busy_s: the time spent on launching so far.
    """

    def __init__(
        self,
        job: TimedJob,
        place: Place,
        pipe: TimedPipe,
        machine: Machine,
        *,
        blocking: Collection[Op],
        codec_s: float = 0.0,
        microbatch_s: float = 0.0,
        averages_in_background: bool = False,
    ) -> None:
        assert job.launch_costs is not None
        self._costs = job.launch_costs
        self._job = job
        self._place = place
        self._spec = job.shape(place.pipeline)
        self._pipe = pipe
        self._engine: Engine = pipe.engine
        self._machine = machine
        self._blocking = blocking
        self._codec_s = codec_s
        self._is_slowed = job.hetero.slows(place)
        self._began = inf  # when the first pass was launched; the times of --hetero count from there
        # The work queued for the device, each item with the time at which its launch ends, and the exchange before it.
        self._queue = deque[tuple[Action | _Transfer | None, float, Action | None]]()
        self._last_exchange: Action | None = None  # the exchange in which the host has waited since its last launch
        self._queued_forwards = 0
        self._max_queued = queued_forwards(microbatch_s, graphs=job.graphs)
        self._averages_in_background = averages_in_background
        self._sms = SharedSms(self._engine)
        # Under --nccl-duplex, a receive that overtakes a pass that needs all SMs may hang the job: nothing to predict.
        self._needs_all_sms = job.waits_for_transfers and not job.nccl_duplex
        self._last_kernel: TransferKernel | None = None
        self._launched = VirtualCondition(self._engine)
        self._finished = VirtualCondition(self._engine)
        self.busy_s = 0.0

    def on_device(self, program: Program) -> Program:
        """Launch a program, and yield its actions when the device may begin them; the caller is the device.

        An exchange is yielded when the host has finished it, so that a trace can show how long the device has idled.
        """
        engine = self._engine
        engine.spawn(self._machine, partial(self._launch_all, program))
        while True:
            while not self._queue:
                self._finished.notify_all()
                self._launched.wait()
            work, launched_at, exchange = self._queue[0]
            if isinstance(work, _Transfer) and launched_at > engine.now:
                engine.busy_until(launched_at)
            if exchange is not None:
                yield exchange
            if isinstance(work, Action) and work.op.traits.computes:
                self._sms.begin_computation(needs_all=self._needs_all_sms and work.op in LAUNCH_SHARES)
                yield work
                self._sms.end_computation()
            elif isinstance(work, Action):
                yield work
            if launched_at > engine.now:
                engine.busy_until(launched_at)
            self._queue.popleft()
            if work is None:
                return
            if isinstance(work, _Transfer):
                work.kernel.release([] if work.outgoing is None else work.outgoing.take_queued())
            elif work.op is Op.FORWARD:
                self._queued_forwards -= 1
                self._finished.notify_all()

    def _launch_all(self, program: Program) -> None:
        for action in program:
            if action.op.traits.is_exchange:
                self._exchange(action)
            else:
                self._launch(action)
        self._enqueue(None, 0.0)

    def _launch(self, action: Action) -> None:
        if action.op is Op.FORWARD:
            self._wait_until(lambda: self._queued_forwards < self._max_queued)
            self._queued_forwards += 1
        elif action.op is Op.UPDATE and self._averages_in_background:
            self._wait_until(lambda: self._queued_forwards <= MIN_QUEUED_FORWARDS)
        elif action.op.traits.receives:
            source = self._spec.partner(action, self._place.stage)
            if source is not None:
                self._last_exchange = Action(Op.EXCHANGE_RECV, action.microbatch, source.worker)
                self._pipe.lane(source.worker, self._place.stage).wait_for_header()
        pause_s = 0.0
        is_stretched = False
        if self._is_slowed and action.op.traits.slowed:  # --hetero waits for the device, and sleeps on the host
            pause_s = self._job.hetero.pause_before(self._place, action, self._job.seed)
            self._began = min(self._began, self._engine.now)
            trained_s = self._engine.now - self._began
            is_stretched = self._job.hetero.stretches_at(self._place, trained_s, microbatch=action.microbatch)
        if pause_s or is_stretched:
            self._synchronise()
        self._enqueue(action, self._launch_s(action), pause_s=pause_s)
        if is_stretched or action.op in self._blocking:
            self._synchronise()

    def _launch_s(self, action: Action) -> float:
        if action.op is Op.UPDATE:
            return self._costs.update_s
        if action.op is Op.PREDICT_WEIGHTS:
            return self._costs.trial_step_s if has_gradients_to_predict(self._place.stage, self._spec) else 0.0
        if action.op is Op.REDUCE:
            return self._codec_s
        share = LAUNCH_SHARES.get(action.op)
        if share is None:
            return 0.0
        if self._job.graphs:
            return self._costs.replay_s
        if self._job.recompute and action.op.traits.makes_input_gradients:
            share += LAUNCH_SHARES[Op.FORWARD]
        return self._costs.pass_s + share * self._job.launch_s[action.stage_on(self._place.stage)]

    def _exchange(self, action: Action) -> None:
        """Launch the transfers with a peer, as `transport/nccl.py` does."""
        self._last_exchange = action
        traits = action.op.traits
        worker = self._place.stage
        outgoing = self._pipe.lane(worker, action.peer)
        incoming = self._pipe.lane(action.peer, worker)
        if traits.launches_sends:
            outgoing.headers.put()
        if not self._job.nccl_duplex:
            if traits.launches_receives:
                incoming.wait_for_layouts()
            transfer = _Transfer(self._kernel(outgoing), outgoing if traits.launches_sends else None)
            self._enqueue(transfer, self._costs.message_s * (traits.launches_sends + traits.launches_receives))
            return
        if traits.launches_sends and worker < action.peer:
            self._enqueue(_Transfer(self._kernel(outgoing), outgoing), self._costs.message_s)
        if traits.launches_receives:
            self._last_exchange = self._last_exchange or action._replace(op=Op.EXCHANGE_RECV)
            incoming.wait_for_layouts()
            self.busy_s += self._costs.message_s
            self._engine.sleep(self._costs.message_s)
            self._kernel(incoming).release([])
        if traits.launches_sends and worker > action.peer:
            self._enqueue(_Transfer(self._kernel(outgoing), outgoing), self._costs.message_s)

    def _kernel(self, lane: Lane) -> TransferKernel:
        """Launch a kernel on a lane's communicator. Under --nccl-duplex, a GPU's kernels start in launch order."""
        kernel = TransferKernel(lane.communicator, self._place.stage, self._sms, after=self._last_kernel)
        if self._job.nccl_duplex:
            self._last_kernel = kernel
        return kernel

    def _enqueue(self, work: Action | _Transfer | None, launch_s: float, *, pause_s: float = 0.0) -> None:
        launched_at = self._engine.now + pause_s + launch_s
        self._queue.append((work, launched_at, self._last_exchange))
        self._last_exchange = None
        self._launched.notify_all()
        self.busy_s += launch_s
        self._engine.busy_until(launched_at)

    def _synchronise(self) -> None:
        self._wait_until(lambda: not self._queue)

    def _wait_until(self, is_done: Callable[[], bool]) -> None:
        while not is_done():
            self._finished.wait()
