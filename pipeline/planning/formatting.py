"""Format plans: the ranking, why the best one wins, a device list, and the options of a run."""

from collections.abc import Sequence
from dataclasses import dataclass

from pipeline.core.io.formatting import human_bytes, human_number
from pipeline.core.options.flags import option
from pipeline.core.sections import format_partitions
from pipeline.placement import depths_text
from pipeline.planning.problem import Problem, Proposal, have_unlike_cuts
from pipeline.planning.sample_efficiency import Efficiency


@dataclass(frozen=True, kw_only=True)
class SimulatedPlan:
    """A proposal with its simulated results.

    Attributes:
        global_batch: the samples of an update, over all pipelines.
        busy: the mean fraction of time in which the devices compute.
        memory_bytes: the memory estimate for each worker of a pipeline, or of all pipelines if they differ.
        memory: the same estimate as a table, broken down by purpose.
    """

    proposal: Proposal
    samples_per_s: float
    efficiency: Efficiency
    global_batch: int
    busy: float
    memory_bytes: tuple[int, ...]
    memory: str

    @property
    def progress(self) -> float:
        """The samples per second with which synchronous training would learn as fast."""
        return self.samples_per_s * self.efficiency.value

    @property
    def score(self) -> float:
        """The progress, divided by the margins that the plan's departures from plain synchronous training require."""
        return self.samples_per_s * self.efficiency.worth / self.proposal.needed_gain


def options_of(proposal: Proposal, *, placement: str) -> list[str]:
    """Return the training script's arguments for a proposal."""
    strategy = proposal.strategy
    argv = ["--placement", placement, "--pipeline", strategy.schedule, "--sync", strategy.synchroniser]
    argv += [word for name, value in strategy.options for word in (option(name), str(value))]
    argv += ["--compressor", strategy.codec] if strategy.codec else []
    argv += ["--batch-size", _one_or_each(proposal.batch_sizes)] if proposal.batch_sizes else []
    argv += ["--microbatches", _microbatches(proposal)] if strategy.parts else []
    is_split = any(len(pipeline.counts) > 1 for pipeline in proposal.pipelines)
    return argv + (["--partition", _partitions(proposal)] if is_split else [])


def _microbatches(proposal: Proposal) -> str:
    return _one_or_each([pipeline.microbatches for pipeline in proposal.pipelines])


def _one_or_each(values: Sequence[int]) -> str:
    return ",".join(map(str, values if len(set(values)) > 1 else values[:1]))


def _partitions(proposal: Proposal) -> str:
    return format_partitions([pipeline.counts for pipeline in proposal.pipelines])


def without(argv: Sequence[str], names: Sequence[str]) -> list[str]:
    """Return the arguments without these options and their values.

    >>> without(["--a", "1", "--b=2", "--c"], ["--a", "--b"])
    ['--c']
    """
    left = []
    skipped = False
    for argument in argv:
        if not skipped and argument.partition("=")[0] not in names:
            left.append(argument)
        skipped = not skipped and argument in names
    return left


def table(plans: Sequence[SimulatedPlan]) -> str:
    """Format the plans as a table, one per line."""
    lines = [
        f"{'':>2} {'samples/s':>10} {'efficiency':>10} {'progress':>9} {'busy':>5} {'memory':>9} {'global batch':>12}  "
        "stages x pipelines, blocks per stage, schedule, sync"
    ]
    for number, plan in enumerate(plans, 1):
        speed = human_number(plan.samples_per_s)
        efficiency = f"{plan.efficiency.value:.2f}"
        progress = human_number(plan.progress)
        if plan.efficiency.is_exact:
            efficiency = "exact"
        elif not plan.efficiency.is_measured:
            efficiency = "unmeasured"
            progress = "?"
        memory = human_bytes(max(plan.memory_bytes), binary=True)
        lines.append(
            f"{number:>2} {speed:>10} {efficiency:>10} {progress:>9} {plan.busy:>5.0%} {memory:>9} "
            f"{plan.global_batch:>12}  {describe(plan.proposal)}"
        )
    if not all(plan.efficiency.is_exact for plan in plans):
        lines.append("progress is samples/s times the sample efficiency, which is an estimate from small models")
    return "\n".join(lines)


def describe(proposal: Proposal) -> str:
    """Return a proposal's shape, partition, schedule and synchroniser."""
    strategy = proposal.strategy
    shape = depths_text(proposal.depths)
    if len(set(proposal.depths)) == 1:
        shape += f" x {proposal.num_pipelines}"
    schedule = strategy.schedule
    if any(pipeline.microbatches > 1 for pipeline in proposal.pipelines):
        schedule += f" of {_microbatches(proposal)} micro-batches"
    sync = strategy.synchroniser
    if strategy.options:
        sync += f" with {dict(strategy.options).get('outer', 'fragments')}"
    if strategy.codec:
        sync += f" with {strategy.codec}"
    if len(set(proposal.batch_sizes)) > 1:
        sync += f", batch sizes {min(proposal.batch_sizes)} to {max(proposal.batch_sizes)}"
    if proposal.num_stages > 1:
        return f"{shape}, {_partitions(proposal)}, {schedule}, {sync}"
    name = "data parallelism" if proposal.num_pipelines > 1 else "one device"
    if strategy.definition.splits_batches:
        name += f", {schedule}"
    return f"{shape}, {name}, {sync}"


def note_on_global_batch(problem: Problem, plans: Sequence[SimulatedPlan]) -> str:
    """Say why the first plan's global batch is not the command's, or differs from the other plans'; else return ""."""
    wanted = problem.global_batch
    samples = plans[0].global_batch
    if wanted is None and any(plan.global_batch != samples for plan in plans):
        return (
            "the global batch depends on the number of pipelines, which the progress column ignores; "
            "to keep it fixed, set --global-batch"
        )
    if wanted is None or wanted.samples == samples:
        return ""
    return f"plan 1 cannot divide the global batch of {wanted.samples} into its batches, and rounds it to {samples}"


def inexact_options(proposal: Proposal) -> dict[str, str]:
    """Return flag -> value of the choices by which a plan departs from exact training."""
    strategy = proposal.strategy
    options = {}
    if proposal.has_stale_gradients:
        options["--pipeline"] = strategy.schedule
    if strategy.synchroniser != "allreduce":
        options["--sync"] = strategy.synchroniser
    if strategy.codec:
        options["--compressor"] = strategy.codec
    return options


def exact_alternative(exact: SimulatedPlan | None, best: SimulatedPlan) -> str:
    """Describe the best exact plan, if there is one, for a command whose own options rule that plan out."""
    if exact is None:
        return "no plan with exact (synchronous) training suits this command and these devices"
    speed = f"{human_number(exact.samples_per_s)} samples/s"
    if best.efficiency.is_measured:
        speed += f", {exact.progress / best.progress:.2f} times the progress of plan 1"
    return f"the command's options rule out the best exact plan: {describe(exact.proposal)}; {speed}"


def unmeasured_alternative(plans: Sequence[SimulatedPlan]) -> str:
    """Name a plan that would be the first if its sample efficiency had been measured, or return ""."""
    best = max(plans, key=lambda plan: plan.score)
    if best is plans[0]:
        return ""
    flags = " ".join(f"{flag} {value}" for flag, value in inexact_options(best.proposal).items())
    speed_up = best.samples_per_s / plans[0].samples_per_s
    return (
        f"plan {plans.index(best) + 1} has {speed_up:.1f} times the samples/s of plan 1, but no measured sample "
        f"efficiency; to have it ranked first, pass {flags}"
    )


def reason(problem: Problem, plans: Sequence[SimulatedPlan]) -> str:
    """Compare the two best plans: the share of all devices' speed that each uses, and how busy its devices are."""
    used = f"plan 1 uses {_used(problem, plans[0]):.0%} of the available compute"
    first = f"{used}, and its devices are busy {plans[0].busy:.0%} of the time"
    if len(plans) == 1:
        return f"{first}; no other plan fits in memory"
    both = f"{first} (plan 2: {_used(problem, plans[1]):.0%} and {plans[1].busy:.0%})"
    if not (plans[0].efficiency.is_measured and plans[1].efficiency.is_measured):
        return both
    ahead = plans[0].progress / plans[1].progress - 1
    if ahead >= 0:
        return f"{both}; plan 1 makes {ahead:.1%} more progress"
    cost = "micro-batches of several sizes"
    if plans[0].efficiency.needed_gain < plans[1].efficiency.needed_gain:
        cost = f"an inexact setting, which must beat an exact one by {plans[1].efficiency.needed_gain - 1:.0%}"
    elif plans[1].proposal.strategy.options:
        cost = "options for a slow link"
    elif have_unlike_cuts(plans[1].proposal.pipelines) and not have_unlike_cuts(plans[0].proposal.pipelines):
        cost = "unequal pipelines"
    behind = plans[1].progress / plans[0].progress - 1
    return f"{both}; plan 2 makes {behind:.1%} more progress, too little to justify {cost}"


def left_out(problem: Problem, plan: SimulatedPlan) -> str:
    """Name the devices that a plan does not use, or return ""."""
    used = set(plan.proposal.devices)
    names = [str(device) for number, (device, _) in enumerate(problem.devices) if number not in used]
    return f"unused, since the job is faster without them: {', '.join(names)}" if names else ""


def _used(problem: Problem, plan: SimulatedPlan) -> float:
    speeds = list(map(problem.speed_of, range(len(problem.devices))))
    return sum(speeds[number] for number in plan.proposal.devices) / sum(speeds)


def device_list(problem: Problem, plans: Sequence[SimulatedPlan]) -> str:
    """Return the plans' layouts as a Python file for --placement."""
    lines = ['"""Layouts that heturun plan has made, the best first. In a table, a row is a stage."""', ""]
    lines += ["from pipeline.placement import pipelines, rcpu, rgpu", ""]
    for number, plan in enumerate(plans, 1):
        by_pipeline = [pipeline.devices for pipeline in plan.proposal.pipelines]
        if len(set(plan.proposal.depths)) == 1:
            opening = "["
            closing = "]"
            rows = list(zip(*by_pipeline, strict=True))
        else:
            opening = "pipelines("
            closing = ")"
            rows = by_pipeline
        lines.append(f"plan_{number} = {opening}  # {human_number(plan.samples_per_s)} samples/s predicted")
        for row in rows:
            devices = [problem.devices[index][0] for index in row]
            calls = [f"r{device.kind}({device.host!r}, {device.index})" for device in devices]
            lines.append(f"    [{', '.join(calls)}],")
        lines.append(closing)
    return "\n".join([*lines, "my_device = plan_1", ""])
