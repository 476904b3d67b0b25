"""Sections: the ranges of blocks between the cuts of all pipelines, by which replicas synchronise.

    pipeline 0   [ worker 0                       ]
    pipeline 1   [ worker 0 ][ worker 1 ][ worker 2 ]
    sections          0           1           2

Each pipeline holds each section on exactly one worker. Pipelines with one partition have one section per worker, with
the worker's number, even if a worker holds several stages.

A tied weight belongs to its owner's section, and is reduced late in all pipelines if any of them splits it. Under
all-reduce, unequal pipelines need a flushing schedule, since staleness and the lagged norm depend on the depth.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from pipeline.core.io.formatting import plural
from pipeline.errors import UserError

Partitions = tuple[tuple[int, ...], ...]  # the blocks per stage of each pipeline


class Section(NamedTuple):
    """Blocks that share their worker in every pipeline; `workers` has that worker's position, by pipeline."""

    number: int
    blocks: tuple[int, ...]
    workers: tuple[int, ...]


class Sections(tuple[Section, ...]):
    """The sections of a job, in the order of their first blocks."""

    @staticmethod
    def of(partitions: Sequence[Sequence[int]], *, worker_of: Callable[[int], int] = int) -> Sections:
        """Return the sections of pipelines with these blocks per stage.

        Args:
            worker_of: stage -> worker, if a worker holds several stages.

        >>> [(section.blocks, section.workers) for section in Sections.of([(2, 2), (1, 3)])]
        [((0,), (0, 0)), ((1,), (0, 1)), ((2, 3), (1, 1))]
        """
        by_pipeline = (
            [worker_of(stage) for stage, count in enumerate(counts) for _ in range(count)] for counts in partitions
        )
        blocks_by_workers = dict[tuple[int, ...], list[int]]()
        for block, workers in enumerate(zip(*by_pipeline, strict=True)):
            blocks_by_workers.setdefault(workers, []).append(block)
        return Sections(
            Section(n, tuple(blocks), workers) for n, (workers, blocks) in enumerate(blocks_by_workers.items())
        )

    def held_by(self, pipeline: int, worker: int) -> tuple[Section, ...]:
        """Return the sections of one worker, in order."""
        return tuple(section for section in self if section.workers[pipeline] == worker)


def format_partitions(partitions: Sequence[Sequence[int]]) -> str:
    """Return the value of --partition for these blocks per stage; if all pipelines are equal, only one is written.

    >>> format_partitions([(34,), (12, 11, 11)]), format_partitions([(2, 3), (2, 3)])
    ('34/12,11,11', '2,3')
    """
    texts = [",".join(map(str, counts)) for counts in partitions]
    return texts[0] if len(set(texts)) == 1 else "/".join(texts)


def are_unequal(partition: str | None, depths: Sequence[int]) -> bool:
    """Return whether pipelines of these depths have partitions of their own under this --partition.

    >>> are_unequal(None, (1, 3)), are_unequal("3,5/4,4", (2, 2)), are_unequal("4,4/4,4", (2, 2))
    (True, True, False)
    """
    parts = (partition or "").split("/")
    return len(set(depths)) > 1 or len(set(parts)) > 1 or (len(parts) > 1 and parts[0].isalpha())


def partition_of(partition: str | None, depths: Sequence[int], pipeline: int) -> str | None:
    """Return one pipeline's part of --partition: its counts, or a word such as balanced, which may stand for all.

    Raises:
        UserError: the number of parts differs from the number of pipelines.
    """
    if partition is None or partition.isalpha() or ("/" not in partition and len(set(depths)) == 1):
        return partition
    parts = partition.split("/")
    if len(parts) != len(depths):
        example = "/".join(",".join("N" * depth) for depth in depths[:4])
        if len(depths) > 4:
            example += "/..."
        raise UserError(
            f"--partition {partition} has counts for {plural(len(parts), 'pipeline')}, but the layout has "
            f"{len(depths)}; list the blocks per stage for each pipeline, as in {example}"
        )
    return parts[pipeline]
