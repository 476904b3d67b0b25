"""A job's processes on a virtual clock, under heturun's policies. Work is counted in seconds of one healthy GPU."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from math import inf
from typing import NamedTuple

from bench.week.coordinator import Batches, survives_silence
from bench.week.events import GPUS, HOUR_S, WEEK_S, Event
from heturun.launch.events import Closed, Elastic, Exited, Failed, JobEvent, Lost, Published, Started
from heturun.launch.supervisor.elastic_policy import FaultPolicy, RestartPipeline, SupervisorState, TooFewPipelines
from heturun.launch.supervisor.faults import Cause
from heturun.launch.supervisor.recovery import JOB, Part
from heturun.launch.supervisor.root_cause import RootCause
from heturun.launch.supervisor.saved_progress import SavedProgress
from heturun.replan.policy import Decision, Ending, ReplanRules, ReplanState, Situation, Step
from heturun.replan.replanner import NAME, Launch
from heturun.replan.speed_trial import Reading, SpeedMeter, SpeedTrials
from pipeline.cluster.launcher_client import FIRST_STEP, STOPPED
from pipeline.core.deadlines import DEADLINES
from pipeline.core.resume_rule import Save
from pipeline.models.profile_file import BlockCost, Conditions, Profile
from pipeline.placement import Device, Placement, rgpu
from pipeline.planning.problem import Strategy
from pipeline.replan.planner import Offer, replan
from pipeline.replan.workload import Layout, Workload

# The assumed pauses, in seconds.
START_S = 60.0  # from the start of a worker to its first update, or to its finding that its GPU is gone
DRAIN_S = 15.0  # to save and stop for a relaunch
SAVE_S = 1.0  # for which a checkpoint or a snapshot stops training
CONNECT_S = 20.0  # for ssh to give up
UNAVERAGED_S = 2.0  # of a lost pipeline's work, which no other has received

LAUNCHER_HOST = "w0"
SLOW_HOST = "w2"
SLOW_HOST_SPEED = 0.4  # of the prediction, for any layout that uses that host
FIRST_LAYOUT = Layout(((6,) * 4,) * 4, (32,) * 4, "1f1b")
WORKLOAD = Workload(  # a GPU holds 7 of its 24 blocks, so a pipeline needs four
    profile=Profile(
        Conditions("model", 2, "4", "GPU", "float32"),
        tuple(BlockCost(f"block{number}", 0.001, 0.002, 8, 10**6, 8, 0) for number in range(24)),
    ),
    speed=1e12,
    layout=FIRST_LAYOUT,
    memory_bytes=(23e6,) * 16,
    strategy=Strategy("1f1b", 1, "preduce", False, allows_unequal=True),
    samples=64,
    least_samples=2,
    first_pipelines=4,
)


@cache
def first_launch() -> Launch:
    placement = Placement.of_pipelines(NAME, [GPUS[first : first + 4] for first in range(0, len(GPUS), 4)])
    return Launch(placement, FIRST_LAYOUT, samples_per_s=best_launch(GPUS).samples_per_s)


def best_launch(devices: Sequence[Device]) -> Launch | None:
    """Return the planner's layout for these devices."""
    hosts = dict.fromkeys(device.host for device in devices)
    groups = sorted(([device for device in devices if device.host == host] for host in hosts), key=len)
    forecast = _plan(tuple(map(len, groups)))
    if forecast is None:
        return None
    rows = [[groups[int(device.host)][device.index] for device in row] for row in forecast.placement.pipelines]
    return Launch(Placement.of_pipelines(NAME, rows), forecast.layout, samples_per_s=forecast.samples_per_s)


@cache
def _plan(counts: tuple[int, ...]):
    offers = [Offer(rgpu(str(host), index)) for host, count in enumerate(counts) for index in range(count)]
    return replan(WORKLOAD, offers)


@dataclass
class Outcome:
    """What a week has achieved.

    Attributes:
        possible: the work that the healthy GPUs could have done.
        kept, repeated, unaveraged: the work that is in the weights, was undone by a resume, or lost with a pipeline.
        longest_idle_s: for which GPUs were healthy and of use, but idle although restarts remained. The time without
            a launcher does not count, nor that after a job has waited in vain for all of --wait-for-hosts.
        ended: why the job has ended early, if it has.
        violations: the broken invariants.
    """

    possible: float = 0.0
    kept: float = 0.0
    repeated: float = 0.0
    unaveraged: float = 0.0
    reassigned: int = 0
    attempts: int = 0
    longest_idle_s: float = 0.0
    ended: str | None = None
    violations: list[str] = field(default_factory=list)


@dataclass
class Processes:
    """One incarnation of a pipeline."""

    devices: tuple[Device, ...]
    ranks: tuple[int, ...]
    incarnation: int
    ready_at: float
    lost_at: float = inf  # when the launcher gives up its host
    paused_until: float = 0.0
    trains: bool = False


class Checkpoint(NamedTuple):
    """One on the disk; its step counts the saves."""

    step: int
    work: float
    is_intact: bool = True

    @property
    def name(self) -> str:
        return f"step-{self.step:08d}"


class SimulatedJob:
    """The cluster and the attempts of one week. Subclasses decide what follows an attempt."""

    save_every_s: float
    host_lost_s: float  # until the launcher gives up a silent host
    max_idle_s: float

    def __init__(self, events: Sequence[Event], rules: FaultPolicy) -> None:
        self.rules = rules
        self.coming = list(events)
        self.active: list[Event] = []
        self.now = 0.0
        self.outcome = Outcome()
        self.launch = first_launch()
        self.supervisor: SupervisorState | None = None  # None between two attempts
        self.start_at = 0.0  # of the next attempt
        self.pipelines: dict[int, Processes] = {}
        self.batches = Batches(0)
        self.began_at: float | None = None  # to train, in this attempt
        self.save_at = inf
        self.saved_work = 0.0
        self.has_saved = False  # in this attempt
        self.idle_since: dict[object, float] = {}
        self.outage_s = 0.0  # for which too few GPUs have been able to start, up to now
        self.longest_outage_s = 0.0  # since the job has last trained, up to its end
        self.has_launcher = True
        self.has_trained = False

    def run(self) -> Outcome:
        while self.now < WEEK_S:
            self.active = [event for event in self.active if self.now < event.end]
            while self.coming and self.coming[0].time <= self.now:
                self.strike(self.coming.pop(0))
            if not self.has_launcher and self.may_boot():
                self.has_launcher = True
                self.start_at = self.now
                self.outcome.ended = None
                self.boot()
            if (
                self.has_launcher
                and self.supervisor is None
                and self.outcome.ended is None
                and self.now >= self.start_at
            ):
                self.start_attempt()
            if self.supervisor is not None:
                self.supervise()
            idle_parts = self.idle() if self.has_launcher else []
            self.idle_since = {idle: self.idle_since.get(idle, self.now) for idle in idle_parts}
            self.advance(min(time for time in self.deadlines() if time > self.now))
        self.count_batches()
        if self.outcome.longest_idle_s > self.max_idle_s:
            self.outcome.violations.append(f"healthy GPUs were idle for {self.outcome.longest_idle_s:.0f} s")
        return self.outcome

    def deadlines(self) -> list[float]:
        times = [WEEK_S, self.start_at, *(event.time for event in self.coming[:1])]
        times += [event.end for event in self.active]
        for processes in self.pipelines.values():
            times += [processes.ready_at, processes.lost_at, processes.paused_until]
        if self.supervisor is not None:
            times.append(self.supervisor.next_deadline(self.now) or inf)
        return times

    # --- the cluster

    def is_up(self, host: str) -> bool:
        return not any(event.kind.startswith("host") and event.device.host == host for event in self.active)

    def is_broken(self, device: Device) -> bool:
        return any(event.kind.startswith("GPU") and event.device == device for event in self.active)

    def is_healthy(self, device: Device) -> bool:
        return self.is_up(device.host) and not self.is_broken(device)

    def has(self, kind: str) -> bool:
        return any(event.kind == kind for event in self.active)

    def has_on(self, kind: str, host: str) -> bool:
        return any(event.kind == kind and event.device.host == host for event in self.active)

    def obstacle(self, device: Device) -> tuple[int, str | None] | None:
        """Return the exit status and the error of a worker that cannot start on this device."""
        if self.is_broken(device):
            return 2, f"{device} does not exist"
        if self.has_on("memory full", device.host):
            return 137, None
        if self.has("data away") or self.has_on("disk late", device.host):
            return 2, "no directory data/train"
        return None

    def can_start(self, device: Device) -> bool:
        return self.is_up(device.host) and self.obstacle(device) is None

    def may_boot(self) -> bool:
        """Return whether the unit starts, for which it needs its host and its mounts."""
        has_mounts = not (
            self.has_on("disk late", LAUNCHER_HOST) or self.has("data away") or self.has("checkpoints away")
        )
        return has_mounts and not self.has_on("host down", LAUNCHER_HOST)

    def strike(self, event: Event) -> None:
        duration_s = event.end - event.time
        if event.kind == "host cut off":  # the job goes on at the launcher's side of the cut
            event = event._replace(device=rgpu("w1", event.device.index))
        if duration_s:
            self.active.append(event)
        if event.kind == "host down" and event.device.host == LAUNCHER_HOST:
            self.end_attempt(0.0)
            self.has_launcher = False
        if event.kind == "all silent" and self.pipelines and not survives_silence(len(self.pipelines), duration_s):
            self.outcome.violations.append(f"a stall of {duration_s:.0f} s ended the job")
        for number, processes in list(self.pipelines.items()):
            is_hit = event.device in processes.devices
            on_host = [gpu for gpu in processes.devices if gpu.host == event.device.host]
            if event.kind.startswith("host") and on_host:
                self.lose_unaveraged(processes)
                processes.paused_until = max(processes.paused_until, event.end)
                if event.kind == "host down" or duration_s > self.host_lost_s:
                    processes.lost_at = min(processes.lost_at, self.now + self.host_lost_s)
            elif event.kind == "all silent" or (event.kind == "loader killed" and is_hit):
                processes.paused_until = max(processes.paused_until, event.end)
            elif event.kind in ("all killed", "checkpoints away", "checkpoint damaged"):
                self.fail(number, processes.devices[0], 137)
            elif event.kind == "memory full" and on_host:
                self.fail(number, on_host[0], 137)
            elif event.kind == "leak" and processes.trains:
                self.fail(number, processes.devices[0], 1, "OutOfMemoryError: CUDA out of memory")
            elif event.kind == "data away" and processes.trains:
                self.fail(number, processes.devices[0], 1, "SampleReadError: Stale file handle")
            elif event.kind == "worker killed" and is_hit:
                self.fail(number, event.device, 137)
            elif event.kind == "exception" and is_hit:
                self.fail(number, event.device, 1, "RuntimeError: a rare bug")
            elif event.kind.startswith("GPU") and is_hit:
                self.fail(number, event.device, 1, "RuntimeError: CUDA error: uncorrectable ECC error encountered")

    # --- processes

    def send(self, *events: JobEvent) -> None:
        for event in events:
            self.supervisor = self.supervisor.after(event, self.now)

    def begin(self, supervisor: SupervisorState) -> None:
        self.count_batches()
        self.supervisor = supervisor
        self.batches = Batches(len(supervisor.pipelines))
        self.began_at = None
        self.has_saved = False
        self.outcome.attempts += 1
        for pipeline in supervisor.pipelines:
            self.start_pipeline(pipeline.number, 0)

    def new_supervisor(self, rules: FaultPolicy) -> SupervisorState:
        placement = self.launch.placement
        ranks = [placement.ranks_of(pipeline) for pipeline in range(placement.num_pipelines)]
        return SupervisorState.of(ranks, helpers=(), rules=rules, default_min_replicas=1)

    def start_pipeline(self, number: int, incarnation: int) -> None:
        placement = self.launch.placement
        ranks = tuple(placement.ranks_of(number))
        processes = Processes(placement.pipelines[number], ranks, incarnation, ready_at=self.now + START_S)
        self.pipelines[number] = processes
        if all(self.is_up(device.host) for device in processes.devices):
            self.send(*(Started(rank, incarnation) for rank in ranks))
        else:
            processes.lost_at = self.now + CONNECT_S

    def fail(self, number: int, device: Device, status: int, message: str | None = None) -> None:
        processes = self.pipelines.pop(number)
        self.lose_unaveraged(processes)
        incarnation = processes.incarnation
        failed = processes.ranks[processes.devices.index(device)]
        if message is not None:
            self.send(Failed(failed, message, False, incarnation, status))
        self.send(Exited(failed, status, False, incarnation))
        self.send(*(Exited(rank, 143, True, incarnation) for rank in processes.ranks if rank != failed))
        self.send(*(Closed(rank, incarnation) for rank in processes.ranks))

    def supervise(self) -> None:
        for number, processes in list(self.pipelines.items()):
            blocked = [device for device in processes.devices if self.obstacle(device)]
            if self.now >= processes.lost_at:
                del self.pipelines[number]
                self.send(Lost(processes.ranks, "ssh: no route to host", processes.incarnation))
            elif self.now >= processes.ready_at and not processes.trains and blocked:
                self.fail(number, blocked[0], *self.obstacle(blocked[0]))
        for processes in self.pipelines.values():
            if not processes.trains and self.now >= max(processes.ready_at, processes.paused_until):
                self.send(Elastic(processes.ranks[0], 1))
                processes.trains = self.supervisor.elastic is not None
                if processes.trains:
                    self.send(*(Published(rank, FIRST_STEP, "") for rank in processes.ranks))
        trains = any(processes.trains for processes in self.pipelines.values())
        if trains and self.began_at is None:
            self.began_at = self.now
            self.has_trained = True
            self.longest_outage_s = 0.0
            self.resume()
            self.save_at = self.now + self.save_every_s
        if not trains and self.began_at is not None:
            self.send(Published(0, STOPPED, "no pipeline is left"))

        self.supervisor, orders = self.supervisor.orders(self.now)
        for order in orders:
            if isinstance(order, RestartPipeline):
                self.start_pipeline(order.pipeline, order.incarnation)
        self.batches.train_on([number for number, processes in self.pipelines.items() if self.rate(processes)])
        end = self.supervisor.verdict(self.now)
        if end is None:
            self.review()
        else:
            self.follow_up(end)

    def end_attempt(self, pause_s: float) -> None:
        self.outcome.repeated += self.outcome.kept - self.saved_work
        self.outcome.kept = self.saved_work
        self.supervisor = None
        self.pipelines = {}
        self.start_at = self.now + DEADLINES.terminate_s + pause_s

    def give_up(self, why: str) -> None:
        self.outcome.ended = why
        if "is used up" not in why and self.longest_outage_s < self.rules.wait_s:
            self.outcome.violations.append(f"an outage of {self.longest_outage_s:.0f} s ended the job")

    # --- work

    def rate(self, processes: Processes) -> float:
        """Return the work that a pipeline does in a second; its GPUs have equal parts in the layout's speed."""
        if not processes.trains or self.now < processes.paused_until:
            return 0.0
        placement = self.launch.placement
        speed = len(GPUS) * self.launch.samples_per_s / first_launch().samples_per_s
        if SLOW_HOST in placement.hosts:
            speed *= SLOW_HOST_SPEED
        per_gpu = min(1.0, speed / placement.size)
        return per_gpu * len(processes.devices) * (1 - SAVE_S / self.save_every_s)

    def lose_unaveraged(self, processes: Processes) -> None:
        work = min(UNAVERAGED_S * self.rate(processes), self.outcome.kept - self.saved_work)
        self.outcome.unaveraged += work
        self.outcome.kept -= work

    def advance(self, until: float) -> None:
        outcome = self.outcome
        rate = sum(map(self.rate, self.pipelines.values()))
        if rate and self.save_at <= until and not self.has("disk hangs"):
            saved_at = until - (until - max(self.save_at, self.now)) % self.save_every_s
            if saved_at - self.save_every_s >= max(self.save_at, self.now):
                self.save(outcome.kept + rate * (saved_at - self.save_every_s - self.now))
            self.save(outcome.kept + rate * (saved_at - self.now))
            self.save_at = saved_at + self.save_every_s
        outcome.kept += rate * (until - self.now)
        outcome.possible += sum(map(self.is_healthy, GPUS)) * (until - self.now)
        if outcome.ended is None:
            self.outage_s = 0.0 if self.has_enough_gpus() else self.outage_s + until - self.now
            self.longest_outage_s = max(self.longest_outage_s, self.outage_s)
        has_waited_in_vain = outcome.ended is not None and self.longest_outage_s >= self.rules.wait_s
        if not has_waited_in_vain:
            outcome.longest_idle_s = max(outcome.longest_idle_s, until - min(self.idle_since.values(), default=until))
        self.now = until

    def save(self, work: float) -> None:
        self.saved_work = work
        self.has_saved = True

    def resume(self) -> None:
        """Load the saved state, at an attempt's first step."""

    def count_batches(self) -> None:
        self.outcome.reassigned += self.batches.reassigned
        if self.batches.wrong:
            self.outcome.violations.append(f"{self.batches.wrong} batches were not trained exactly once")

    # --- the launcher

    def boot(self) -> None:
        """Begin with a new launcher, which knows only what is on the disks."""
        raise NotImplementedError

    def start_attempt(self) -> None:
        raise NotImplementedError

    def has_enough_gpus(self) -> bool:
        """Return whether the GPUs that can start could run the job."""
        raise NotImplementedError

    def review(self) -> None:
        """Look at a running attempt."""

    def follow_up(self, end: RootCause | TooFewPipelines) -> None:
        raise NotImplementedError

    def idle(self) -> list[object]:
        """Return what is healthy and does not train, although restarts remain."""
        raise NotImplementedError


class RestartedJob(SimulatedJob):
    """A job with --max-restarts and --checkpoint-every 30m."""

    save_every_s = 1800.0
    host_lost_s = DEADLINES.outage_s
    max_idle_s = 1.5 * HOUR_S

    def __init__(self, events: Sequence[Event], rules: FaultPolicy) -> None:
        super().__init__(events, rules)
        self.previous: SupervisorState | None = None
        self.continues = False
        self.checkpoints: list[Checkpoint] = []  # oldest first
        self.saves = SavedProgress()  # as the launcher knows them

    def visible(self) -> list[Checkpoint]:
        return [] if self.has("checkpoints away") else self.checkpoints

    def obstacle(self, device: Device) -> tuple[int, str | None] | None:
        last = self.saves.last
        if last is not None and not last.is_among({checkpoint.name: "" for checkpoint in self.visible()}):
            return 2, f"{device.host} cannot see {last.path}"
        return super().obstacle(device)

    def strike(self, event: Event) -> None:
        intact = [checkpoint for checkpoint in self.checkpoints if checkpoint.is_intact]
        if event.kind == "checkpoint damaged" and len(intact) > 1:
            self.checkpoints[self.checkpoints.index(intact[-1])] = intact[-1]._replace(is_intact=False)
        super().strike(event)

    def save(self, work: float) -> None:
        if self.has("checkpoints away"):
            return
        super().save(work)
        checkpoint = Checkpoint(1 + max((earlier.step for earlier in self.checkpoints), default=0), work)
        self.checkpoints.append(checkpoint)
        self.saves = self.saves.after(Save(checkpoint.name, checkpoint.step), is_restart=True)

    def resume(self) -> None:
        last_intact = max((each.work for each in self.checkpoints if each.is_intact), default=0.0)
        resumed = max((each.work for each in self.visible() if each.is_intact), default=0.0)
        if resumed < last_intact:
            self.outcome.violations.append("a restart resumed from before the last intact checkpoint")
        self.outcome.repeated += self.outcome.kept - resumed
        self.outcome.kept = resumed
        self.saved_work = resumed

    def boot(self) -> None:
        self.continues = self.has_trained  # by the journal, which also names the last checkpoint
        self.previous = None

    def start_attempt(self) -> None:
        supervisor = self.new_supervisor(self.rules)
        if self.previous is not None:
            supervisor = supervisor.following(self.previous, self.now)
        elif self.continues:
            supervisor = supervisor.continuing(self.now)
        self.begin(supervisor)

    def has_enough_gpus(self) -> bool:
        return any(all(map(self.can_start, devices)) for devices in self.launch.placement.pipelines)

    def follow_up(self, end: RootCause | TooFewPipelines) -> None:
        self.previous = self.supervisor.ended_by(self.supervisor.fault(end), self.now, saved=self.has_saved)
        record = self.previous.recovery.of(JOB)
        if record.is_final:
            self.give_up(record.why_not)
        self.end_attempt(record.delay_s)

    def idle(self) -> list[object]:
        state = self.supervisor or self.previous
        if self.outcome.ended is not None and state.recovery.of(JOB).restarts == self.rules.max_restarts:
            return []
        idle = []
        for number, devices in enumerate(self.launch.placement.pipelines):
            trains = number in self.pipelines and self.pipelines[number].trains
            has_restarts = state.record_of(number).restarts < self.rules.max_restarts
            if has_restarts and not trains and all(map(self.can_start, devices)):
                idle.append(number)
        return idle


class ReplannedJob(SimulatedJob):
    """A job with --replan, --max-restarts and --key-file, so that a new launcher finds the hosts' snapshots."""

    save_every_s = 120.0
    host_lost_s = DEADLINES.member_silent_s
    max_idle_s = 5 * HOUR_S

    def __init__(self, events: Sequence[Event], rules: FaultPolicy) -> None:
        super().__init__(events, rules)
        self.boot()
        self.meter = SpeedMeter(self.policy.rules.patience_s)
        self.intended: Launch | None = self.launch
        self.counted_losses = 0

    def boot(self) -> None:
        rules = ReplanRules(wait_s=self.rules.wait_s, max_restarts=self.rules.max_restarts)
        self.policy = ReplanState(rules=rules, paused_at=self.now)
        if self.has_trained:
            self.policy = self.policy.continuing()
        self.trials = SpeedTrials()
        self.intended = None
        self.trained: Launch | None = None  # the last layout that has
        self.waiting_since = inf

    def deadlines(self) -> list[float]:
        retries = [record.retry_at for record in self.policy.history.records.values()]
        look_s = HOUR_S / 4 if self.idle_since else inf
        if self.trials.baseline is not None and self.supervisor is not None:
            look_s = 15.0
        return [*super().deadlines(), *retries, self.now + look_s]

    def hosts(self) -> frozenset[str]:
        joined = [SLOW_HOST] if self.has("slow host joins") else []
        used = {device.host for processes in self.pipelines.values() for device in processes.devices}
        return frozenset(host for host in ("w0", "w1", *joined) if self.is_up(host) or host in used)

    def offered(self, also: frozenset[Part] = frozenset()) -> list[Device]:
        left_out = {part.name for part in self.policy.recovery.left_out(self.now) - also}
        devices = [rgpu(host, index) for host in sorted(self.hosts() - left_out) for index in range(8)]
        return [device for device in devices if device not in left_out]

    def has_enough_gpus(self) -> bool:
        return sum(map(self.can_start, GPUS)) >= len(FIRST_LAYOUT.partitions[0])

    def can_run(self, launch: Launch | None) -> bool:
        return launch is not None and set(launch.devices) <= set(self.offered())

    def best(self) -> Launch | None:
        slower_hosts = self.trials.slower_hosts
        without = best_launch([device for device in self.offered() if device.host not in slower_hosts])
        return self.trials.better(without, best_launch(self.offered()))

    def start_attempt(self) -> None:
        launch = self.intended if self.can_run(self.intended) else self.best()
        launch = launch or best_launch(self.offered(also=self.policy.recovery.blocked(self.now)))
        if self.waiting_since < inf:
            self.policy = self.policy.waited(self.now)
        if self.now > self.waiting_since + self.rules.wait_s:
            self.give_up("no hosts became available within --wait-for-hosts")
            return
        if launch is None:
            self.waiting_since = min(self.waiting_since, self.now)
            return
        left_out = self.policy.recovery.left_out(self.now)
        self.policy = self.policy.launched(self.hosts(), planned_earlier=launch is self.intended, left_out=left_out)
        self.launch = launch
        self.intended = None
        self.waiting_since = inf
        self.counted_losses = 0
        self.meter = SpeedMeter(self.meter.window_s)
        supervisor = self.new_supervisor(FaultPolicy())
        self.begin(replace(supervisor, is_restart=self.outcome.attempts > 0))

    def review(self) -> None:
        if self.began_at is None:
            return
        used = frozenset(device.host for processes in self.pipelines.values() for device in processes.devices)
        self.policy = self.policy.training(used, self.now)
        self.trained = self.launch
        for loss in self.supervisor.losses[self.counted_losses :]:
            device = self.launch.devices[loss.verdict.rank]
            ending = Ending(loss.fault.cause, device.host, error=loss.fault.error, devices=(device,))
            self.policy = self.policy.pipeline_lost(ending, self.now)
        self.counted_losses = len(self.supervisor.losses)
        self.meter = self.meter.read({0: Reading(round(self.outcome.kept), self.now)})

        lost = frozenset(pipeline.number for pipeline in self.supervisor.pipelines if pipeline.lost)
        if self.trials.baseline is not None and (lost or not self.can_run(self.trials.baseline.launch)):
            self.trials = self.trials.ended()
        self.trials, faster = self.trials.judge(self.launch, self.meter)
        if faster is not None:
            self.drain(faster.launch)
            return
        situation = Situation(self.hosts(), used=used, lost=lost, left_out=self.policy.recovery.left_out(self.now))
        self.policy, decision = self.policy.decide(situation, self.now)
        if decision is not None:
            self.consider(decision, lost)

    def predicted_speed(self) -> float:
        gpus = sum(len(processes.devices) for processes in self.pipelines.values() if processes.trains)
        return self.launch.samples_per_s * gpus / self.launch.placement.size

    def consider(self, decision: Decision, lost: frozenset[int]) -> None:
        launch = self.best()
        current = self.predicted_speed()
        if launch is None:
            return
        proposed = self.trials.expected(launch, self.launch)
        if self.policy.repays(current, proposed, left_s=WEEK_S - self.now, restores=decision.restores):
            if not lost:
                self.trials = self.trials.begun(self.launch, self.meter, gain=launch.samples_per_s / current)
            self.drain(launch)

    def drain(self, launch: Launch) -> None:
        self.intended = launch
        self.saved_work = self.outcome.kept
        self.policy = self.policy.draining(self.now, optional=True)
        self.policy, _ = self.policy.ended(Ending(Cause.DRAINED, saved=True), self.now)
        self.end_attempt(DRAIN_S)

    def follow_up(self, end: RootCause | TooFewPipelines) -> None:
        fault = self.supervisor.fault(end)
        verdict = end.first if isinstance(end, TooFewPipelines) else end
        device = self.launch.devices[verdict.rank]
        cause = fault.cause if verdict.exited is not None else Cause.HOST_LOST
        failed = [failure.rank for failure in self.supervisor.whole.failures if not failure.secondary]
        trained_hosts = frozenset(() if self.trained is None else self.trained.placement.hosts)
        ending = Ending(
            cause,
            device.host,
            self.has_saved,
            new_layout=self.trained not in (None, self.launch),
            is_alone={self.launch.devices[rank].host for rank in failed} == {device.host},
            error=fault.error,
            out_of_memory=fault.out_of_memory,
            may_pass=fault.may_pass,
            devices=(device,),
            has_stepped=self.began_at is not None,
            trained_hosts=trained_hosts if trained_hosts <= self.hosts() else frozenset(),
        )
        self.policy, decision = self.policy.ended(ending, self.now)
        if decision.step is Step.END:
            self.give_up(decision.reason)
        if decision.step is Step.REVERT:
            self.intended = self.trained
        self.end_attempt(decision.delay_s)

    def idle(self) -> list[object]:
        healthy = list(filter(self.can_start, GPUS))
        training = {gpu for processes in self.pipelines.values() if processes.trains for gpu in processes.devices}
        if training.issuperset(healthy):
            return []
        best = best_launch(healthy)
        if best is None or best.samples_per_s < 1.02 * self.predicted_speed():
            return []
        return [tuple(healthy)]
