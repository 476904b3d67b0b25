"""Which devices could stand where: all choices for a stage, and the regular layouts that people draw up by hand.

HetPipe (Park et al., ATC 2020, section 8.1) calls them policies, of four hosts with four alike devices each:

                    node            equal           hybrid
    pipeline 0      A A A A         A B C D         A A D D         a row here is a pipeline
    pipeline 1      B B B B         A B C D         A A D D
    pipeline 2      C C C C         A B C D         B B C C
    pipeline 3      D D D D         A B C D         B B C C
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from math import comb

from pipeline.planning.problem import Assignment, Problem


def multisets(number: int, there: Sequence[int]) -> Iterator[tuple[int, ...]]:
    """All ways to take so many devices of those that are there of each kind.

    >>> list(multisets(2, (2, 1)))
    [(2, 0), (1, 1)]
    """
    if not there:
        if number == 0:
            yield ()
        return
    for first in range(min(number, there[0]), -1, -1):
        if number - first <= sum(there[1:]):
            yield from ((first, *others) for others in multisets(number - first, there[1:]))


def groups_of(problem: Problem, pipelines: int, *, most: int) -> list[list[int]]:
    """The numbers of the kinds, in groups that are taken for alike: as many as have at most `most` choices of devices.

    Neighbours by speed go together, those first that have the fewest devices.
    """
    groups = [[number] for number in sorted(range(len(problem.kinds)), key=lambda each: problem.kinds[each].batch_s)]
    sizes = [sum(kind == group[0] for _, kind in problem.devices) for group in groups]
    while comb(pipelines + len(groups) - 1, pipelines) > most:
        at = min(range(len(groups) - 1), key=lambda each: sizes[each] + sizes[each + 1])
        groups[at : at + 2] = [groups[at] + groups[at + 1]]
        sizes[at : at + 2] = [sizes[at] + sizes[at + 1]]
    return groups


def regular_layouts(problem: Problem, stages: int, pipelines: int) -> Iterator[Assignment]:
    """Regular layouts of the fastest devices: by node, equal, hybrid."""
    fastest = sorted(range(len(problem.devices)), key=lambda number: problem.kind_of(number).batch_s)
    by_host = defaultdict[str, list[int]](list)
    for number in fastest[: stages * pipelines]:
        by_host[problem.devices[number][0].host].append(number)
    hosts = sorted(by_host.values(), key=lambda there: sum(1 / problem.kind_of(each).batch_s for each in there))
    interleaved_order = [number for host in hosts[::-1] for number in host]
    yield in_pipelines(interleaved_order, stages)
    yield in_stages(interleaved_order, pipelines)
    yield in_pipelines(_paired(hosts, stages), stages)


def _paired(hosts: Sequence[Sequence[int]], stages: int) -> list[int]:
    """The fastest host with the slowest, half a pipeline of each at a time; one in the middle by itself."""
    half, found = max(1, stages // 2), list[int]()
    for at in range(-(-len(hosts) // 2)):
        pair = [list(hosts[-1 - at]), list(hosts[at]) if at < len(hosts) // 2 else []]
        while any(pair):
            for host in pair:
                found += host[:half]
                del host[:half]
    return found


def in_pipelines(numbers: Sequence[int], stages: int) -> Assignment:
    """Devices in a row are a pipeline."""
    return tuple(tuple(numbers[stage::stages]) for stage in range(stages))


def in_stages(numbers: Sequence[int], pipelines: int) -> Assignment:
    """Devices in a row are a stage."""
    return tuple(tuple(numbers[first : first + pipelines]) for first in range(0, len(numbers), pipelines))
