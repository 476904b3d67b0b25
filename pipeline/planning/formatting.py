"""Format plans: the ranking, why the best one wins, a device list, and the options of a run."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from pipeline.core.io.formatting import human_bytes
from pipeline.core.options.flags import option
from pipeline.core.sections import format_partitions
from pipeline.placement import depths_text
from pipeline.planning.problem import Problem, Proposal


@dataclass(frozen=True, kw_only=True)
class SimulatedPlan:
    """A proposal with its simulated results.

    Attributes:
        busy: the mean fraction of time in which the devices compute.
        memory_bytes: the estimate for each worker of a pipeline, or of all if they differ.
        memory: the same as a table, broken down by purpose.
    """

    proposal: Proposal
    samples_per_s: float
    busy: float
    memory_bytes: tuple[int, ...]
    memory: str


def options_of(proposal: Proposal, *, placement: str) -> list[str]:
    """Return the training script's arguments for a proposal."""
    strategy = proposal.strategy
    argv = ["--placement", placement, "--pipeline", strategy.schedule, "--sync", strategy.synchroniser]
    argv += [word for name, value in strategy.options for word in (option(name), str(value))]
    argv += ["--batch-size", ",".join(map(str, proposal.batch_sizes))] if proposal.batch_sizes else []
    argv += ["--microbatches", _microbatches(proposal)] if strategy.parts else []
    is_split = any(len(pipeline.counts) > 1 for pipeline in proposal.pipelines)
    return argv + (["--partition", _partitions(proposal)] if is_split else [])


def _microbatches(proposal: Proposal) -> str:
    counts = [pipeline.microbatches for pipeline in proposal.pipelines]
    return ",".join(map(str, counts if len(set(counts)) > 1 else counts[:1]))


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
        f"{'':>2} {'samples/s':>10} {'busy':>5} {'memory':>9}  stages x pipelines, blocks per stage, schedule, sync"
    ]
    for number, plan in enumerate(plans, 1):
        proposal = plan.proposal
        strategy = plan.proposal.strategy
        split = f" of {_microbatches(proposal)} micro-batches" if strategy.microbatches > 1 else ""
        memory = human_bytes(max(plan.memory_bytes), binary=True)
        shape = depths_text(proposal.depths)
        if len(set(proposal.depths)) == 1:
            shape += f" x {proposal.num_pipelines}"
        what = f"{shape}, {_partitions(proposal)}"
        sync = strategy.synchroniser
        if strategy.options:
            outer = dict(strategy.options).get("outer", "fragments")
            sync += f" with {outer}"
        sizes = f", batch sizes {','.join(map(str, proposal.batch_sizes))}" if proposal.batch_sizes else ""
        lines.append(
            f"{number:>2} {plan.samples_per_s:>10.4g} {plan.busy:>5.0%} {memory:>9}  "
            f"{what}, {strategy.schedule}{split}, {sync}{sizes}"
        )
    return "\n".join(lines)


def reason(problem: Problem, plans: Sequence[SimulatedPlan]) -> str:
    """Compare the two best plans: the share of all devices' speed that each uses, and how busy it keeps them."""
    used = f"plan 1 uses {_used(problem, plans[0]):.0%} of the available compute"
    first = f"{used}, and its devices compute {plans[0].busy:.0%} of the time"
    if len(plans) == 1:
        return f"{first}; nothing else fits into memory"
    ahead = plans[0].samples_per_s / plans[1].samples_per_s - 1
    verdict = f"it is {ahead:.1%} faster"
    if ahead < 0:
        first_plan = plans[0].proposal
        second = plans[1].proposal
        is_sized = second.batch_sizes and second.approximations <= first_plan.approximations
        cost = "micro-batches of several sizes" if is_sized else "stale weights or another synchroniser"
        verdict = f"it is {-ahead:.1%} slower, too little to accept {cost}"
    return f"{first} (plan 2: {_used(problem, plans[1]):.0%} and {plans[1].busy:.0%}); {verdict}"


def left_out(problem: Problem, plan: SimulatedPlan) -> str:
    """Name the devices that a plan does not use, or return ""."""
    used = set(plan.proposal.devices)
    names = [str(device) for number, (device, _) in enumerate(problem.devices) if number not in used]
    return f"left out, since it is faster without: {', '.join(names)}" if names else ""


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
        lines.append(f"plan_{number} = {opening}  # {plan.samples_per_s:.4g} samples/s predicted")
        for row in rows:
            devices = [problem.devices[index][0] for index in row]
            calls = [f"r{device.kind}({device.host!r}, {device.index})" for device in devices]
            lines.append(f"    [{', '.join(calls)}],")
        lines.append(closing)
    return "\n".join([*lines, "my_device = plan_1", ""])
