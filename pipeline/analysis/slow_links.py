"""Propose Streaming DiLoCo or SparseLoCo for replicas on different hosts, with options that fit the links.

The layout is chosen as if the rounds were as cheap as they can be. Then sets of options are tried in order, from
frequent, dense rounds to rare, sparse ones. The first set whose rounds are hidden behind the training is proposed.
"""

from collections.abc import Callable, Collection, Iterator
from dataclasses import replace
from itertools import permutations

from pipeline.planning.layout_time import LayoutTimes
from pipeline.planning.packing import MAX_PACKED, packed_proposal
from pipeline.planning.problem import Problem, Proposal, Strategy
from pipeline.settings import Settings
from pipeline.sync.registry import ALLREDUCE, STORE_OPTIONS
from pipeline.train.choices.outer_advice import ADVISED_OUTER_OPTIONS, MEASUREMENTS, has_outer_defaults

SLOW_BYTES_PER_S = 2.5e9 / 8  # on faster links, only a command that chooses local SGD gets these options
LOCAL_STEPS = (32, 64, 128)
FRAGMENTS = 8
MARGIN = 1.5  # rounds must stay hidden if they take this many times as long
HIDDEN = 0.99  # rounds count as hidden if the job keeps this share of its speed without rounds
Options = tuple[tuple[str, float | str], ...]


def has_chosen_sync(settings: Settings, typed_flags: Collection[str]) -> bool:
    """Return whether the command's flags fix the synchroniser; --pipeline hetpipe does too."""
    flags = ("--sync", "--compressor", *STORE_OPTIONS)  # flags that can select all-reduce
    return settings.synchroniser != ALLREDUCE or any(flag in typed_flags for flag in flags)


def slow_link_proposals(
    settings: Settings, problem: Problem, typed_flags: Collection[str], completed: Callable[[Strategy], Strategy | None]
) -> list[Proposal]:
    """Return each schedule's best layout with options for slow links, unless its replicas are on one host anyway.

    Args:
        typed_flags: the command's flags, which are kept.
        completed: fills in a strategy from the settings, or returns None if the strategy conflicts with them.
    """
    hosts = {device.host for device, _ in problem.devices}
    is_slow = any(
        problem.message_s(*pair, SLOW_BYTES_PER_S) > 1 for pair in permutations(sorted(hosts)[:MAX_PACKED], 2)
    )
    is_wanted = settings.synchroniser == "local_sgd" or (is_slow and not has_chosen_sync(settings, typed_flags))
    if not is_wanted or len(hosts) == 1:
        return []
    ladder = list(dict.fromkeys(_ladder(settings, typed_flags)))
    proposals = []
    for schedule in {(strategy.schedule, strategy.microbatches): strategy for strategy in problem.strategies}.values():
        if schedule.stages_per_worker == 1:
            plain = replace(schedule, synchroniser="local_sgd", codec="")
            steps = [step for options in ladder if options and (step := completed(replace(plain, options=options)))]
            best = packed_proposal(problem, steps[-1]) if steps else None
            if best is not None and len({problem.host_of(plan.devices[0]) for plan in best.pipelines}) > 1:
                proposals.append(_first_hidden(problem, best, steps))
    return proposals


def note_on_loss(proposal: Proposal) -> str:
    """Return a line that says where the accuracy cost of a plan's slow-link options is measured; "" without them."""
    if not proposal.strategy.options:
        return ""
    return f"the options for the slow link cost some accuracy; {MEASUREMENTS} has measurements of short runs"


def _ladder(settings: Settings, typed_flags: Collection[str]) -> Iterator[Options]:
    """Yield sets of the options that the user has not given, starting with the set that changes training least."""
    fixed = {
        name
        for name in ("local_steps", "fragments", "overlap_steps", "compressor")
        if getattr(settings, name) is not None
    }
    fixed |= {"outer"} & {flag.removeprefix("--") for flag in typed_flags}
    outers = [settings.outer] if "outer" in fixed else ["diloco", "sparseloco"]
    local_steps = [settings.local_steps] if settings.local_steps else LOCAL_STEPS
    for outer in outers:
        for steps in local_steps:
            fragments = settings.fragments or min(FRAGMENTS, steps)
            most = max(1, steps // fragments)
            for overlap in sorted({1, 2, 3, 4, 8, most} & set(range(most + 1))):
                options: dict[str, int | str] = {"outer": outer, "local_steps": steps, "fragments": fragments}
                options |= {"overlap_steps": overlap, "compressor": "int8"}
                proposed: Options = tuple((name, value) for name, value in options.items() if name not in fixed)
                # The advised outer options change no speed, so by themselves they make no further plan.
                if proposed and outer == "diloco" and has_outer_defaults(settings):
                    proposed += ADVISED_OUTER_OPTIONS
                yield proposed


def _first_hidden(problem: Problem, layout: Proposal, steps: list[Strategy]) -> Proposal:
    """Return the layout with the first strategy whose rounds are hidden, or else with the last strategy."""

    def is_hidden(strategy: Strategy) -> bool:
        slower = LayoutTimes(problem, replace(strategy, gathered=MARGIN * strategy.gathered))
        return slower.hidden_share(layout.pipelines) >= HIDDEN and slower.load(layout.pipelines) <= 1

    return replace(layout, strategy=next(filter(is_hidden, steps), steps[-1]))
