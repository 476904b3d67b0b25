"""Enumerate the choices of devices for a stage, and the regular layouts.

The regular layouts are the allocation policies of HetPipe (Park et al., ATC 2020, section 8.1). For four hosts with
four identical devices each:

                    node            equal           hybrid
    pipeline 0      A A A A         A B C D         A A D D         a row here is a pipeline
    pipeline 1      B B B B         A B C D         A A D D
    pipeline 2      C C C C         A B C D         B B C C
    pipeline 3      D D D D         A B C D         B B C C
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from math import ceil, comb

from pipeline.planning.problem import Assignment, Problem


def multisets(number: int, available: Sequence[int]) -> Iterator[tuple[int, ...]]:
    """Yield every way to take `number` of the `available` devices, as counts per kind.

    >>> list(multisets(2, (2, 1)))
    [(2, 0), (1, 1)]
    """
    if not available:
        if number == 0:
            yield ()
        return
    for first in range(min(number, available[0]), -1, -1):
        if number - first <= sum(available[1:]):
            yield from ((first, *others) for others in multisets(number - first, available[1:]))


def groups_of(problem: Problem, pipelines: int, *, most: int) -> list[list[int]]:
    """Merge device kinds into groups that are treated as equal, until a stage has at most `most` choices.

    Kinds of adjacent speed are merged, those with the fewest devices first.
    """
    groups = [[number] for number in sorted(range(len(problem.kinds)), key=lambda kind: problem.kinds[kind].batch_s)]
    sizes = [sum(kind == group[0] for _, kind in problem.devices) for group in groups]
    while comb(pipelines + len(groups) - 1, pipelines) > most:
        at = min(range(len(groups) - 1), key=lambda index: sizes[index] + sizes[index + 1])
        groups[at : at + 2] = [groups[at] + groups[at + 1]]
        sizes[at : at + 2] = [sizes[at] + sizes[at + 1]]
    return groups


def regular_layouts(problem: Problem, stages: int, pipelines: int) -> Iterator[Assignment]:
    """Yield the node, equal and hybrid layouts of the fastest devices, and of the devices on the fewest hosts."""
    fastest = sorted(range(len(problem.devices)), key=lambda number: problem.kind_of(number).batch_s)
    workers = stages * pipelines
    yield from _arrangements(problem, fastest[:workers], stages, pipelines)

    host_speeds = defaultdict[str, float](float)
    for number in fastest:
        host_speeds[problem.host_of(number)] += problem.speed_of(number)
    by_host = sorted(fastest, key=lambda number: (-host_speeds[problem.host_of(number)], problem.host_of(number)))
    if len(set(map(problem.host_of, by_host[:workers]))) < len(set(map(problem.host_of, fastest[:workers]))):
        yield from _arrangements(problem, by_host[:workers], stages, pipelines)


def _arrangements(problem: Problem, devices: Sequence[int], stages: int, pipelines: int) -> Iterator[Assignment]:
    by_host = defaultdict[str, list[int]](list)
    for number in devices:
        by_host[problem.devices[number][0].host].append(number)
    hosts = sorted(by_host.values(), key=lambda there: sum(1 / problem.kind_of(device).batch_s for device in there))
    interleaved_order = [number for host in hosts[::-1] for number in host]
    yield in_pipelines(interleaved_order, stages)
    yield in_stages(interleaved_order, pipelines)
    yield in_pipelines(_paired(hosts, stages), stages)


def _paired(hosts: Sequence[Sequence[int]], stages: int) -> list[int]:
    """Pair the fastest host with the slowest, half a pipeline from each; an odd host in the middle stays alone."""
    half = max(1, stages // 2)
    ordered = list[int]()
    for at in range(ceil(len(hosts) / 2)):
        pair = [list(hosts[-1 - at]), list(hosts[at]) if at < len(hosts) // 2 else []]
        while any(pair):
            for host in pair:
                ordered += host[:half]
                del host[:half]
    return ordered


def in_pipelines(numbers: Sequence[int], stages: int) -> Assignment:
    """Assign consecutive devices to the same pipeline."""
    return tuple(tuple(numbers[stage::stages]) for stage in range(stages))


def in_stages(numbers: Sequence[int], pipelines: int) -> Assignment:
    """Assign consecutive devices to the same stage."""
    return tuple(tuple(numbers[first : first + pipelines]) for first in range(0, len(numbers), pipelines))
