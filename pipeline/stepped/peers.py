"""The other ranks of a stepped job, with which this rank compares and shares values."""

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Annotated, Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from pipeline.checkpointing.sharing import check_shared
from pipeline.core.agreement import Fold
from pipeline.core.io.safe_parse import parse_json
from pipeline.core.log import get_logger, logging_rank
from pipeline.errors import PeerLost
from pipeline.replicas.collectives import Collectives, Problem, StaticCollectives
from pipeline.replicas.elastic_collectives import ElasticCollectives
from pipeline.replicas.sync_driver import DEFERRED_ERRORS
from pipeline.stepped.batch_group import BatchGroup
from pipeline.train.evaluation.last_stages import transfer

logger = get_logger(__name__, rank_zero_only=True)


class _Compared(NamedTuple):
    value: Annotated[tuple[Any] | None, Fold.SAME]  # wrapped in a tuple, since the value itself may be None


class _OnAnyRank(NamedTuple):
    holds: Annotated[bool, Fold.ANY]


class _Shared(NamedTuple):
    """A rank's value, wrapped in a tuple since the value itself may be None."""

    of_chosen: Annotated[tuple[Any] | None, Fold.FIRST]
    of_lowest: Annotated[tuple[Any], Fold.FIRST] = (None,)


class Peers:
    """One rank's exchanges with the others in a job that has started. All ranks call each method.

    Args:
        is_main: whether this is the main rank now.
        on_failure: called if this rank turns out to be cut off.
    """

    def __init__(
        self, collectives: Collectives, *, is_main: Callable[[], bool], on_failure: Callable[[], None]
    ) -> None:
        self._collectives = collectives
        self._world = collectives.world
        self._is_main = is_main
        self._on_failure = on_failure
        self._printed: set[str] = set()
        self.batch_group: BatchGroup

    @property
    def is_elastic(self) -> bool:
        """Whether pipelines may be lost, and so cannot use each other's batches or process groups."""
        return self._collectives.is_elastic

    @property
    def is_logging_rank(self) -> bool:
        return self._collectives.is_logging_rank()

    def is_default_group(self, group: object) -> bool:
        """Return whether `group` is torch's default process group, whose collectives need all ranks."""
        return group is dist.group.WORLD

    def form_batch_group(self) -> None:
        """Set `batch_group`, the ranks that can use one rank's batches: all, or a pipeline of an elastic job."""
        world = self._world
        if world.size == 1 or self.is_elastic:
            ranks = tuple(world.placement.ranks_of(world.pipeline))
            self.batch_group = BatchGroup(world, world.pipeline_group(), ranks, source=ranks[0])
        else:
            source = self.of_main(world.rank)
            self.batch_group = BatchGroup(world, world.job_group, tuple(range(world.size)), source=source)

    def warn_once(self, text: str) -> None:
        """Print a warning on the main rank, unless it has been printed."""
        if text not in self._printed:
            self._printed.add(text)
            with logging_rank(0 if self._is_main() else -1):
                logger.warning(f"warning: {text}")

    def inform_once(self, text: str) -> None:
        """Print an informational line on the main rank, unless it has been printed."""
        if text not in self._printed:
            self._printed.add(text)
            with logging_rank(0 if self._is_main() else -1):
                logger.info(text)

    def agree[Record: tuple[Any, ...]](self, record: Record) -> Record:
        """Return the live ranks' records, folded into one."""
        with self._failing_if_cut_off():
            return self._collectives.agree(record)

    def agree_patiently[Record: tuple[Any, ...]](self, record: Record) -> Record:
        """Like `agree`, but wait for as long as any rank makes progress, as a rank does while it reads weights."""
        return self._collectives.agree(record, patient=True)

    def first_problem(self, text: str | None) -> str | None:
        """Return the lowest rank's problem, waiting as `agree_patiently` does; this rank's own if it is cut off."""
        problem = Problem(text)
        return self._collectives.agree(problem, patient=True, if_cut_off=problem).text

    def from_last_stage(self, value: Any) -> Any:
        """Return the JSON value of this pipeline's last stage."""
        return self._collectives.from_last_stage(value)

    def from_stage(self, stage: int, value: Any) -> Any:
        """Return the value of one of this pipeline's workers. Tensors on its device arrive on this rank's device."""
        world = self._world
        ranks = tuple(world.placement.ranks_of(world.pipeline))
        stages = BatchGroup(world, world.pipeline_group(), ranks, source=ranks[stage])
        return stages.share(value)

    def decide_on_lowest(self, value: Any, decide: Callable[[list[Any]], Any]) -> Any:
        """Return what the lowest live rank decides from all ranks' JSON values, for decisions that no fold can make."""
        decision = None
        while decision is None:  # repeat if the deciding rank is lost meanwhile
            with self._failing_if_cut_off():
                # As text, since long lists would be downsampled.
                texts = self._collectives.gather_to_zero(json.dumps(value))
            if texts is not None:
                decision = (decide([parse_json(text) for text in texts]),)
            decision = self.agree(_Shared(decision)).of_chosen
        return decision[0]

    @contextmanager
    def _failing_if_cut_off(self) -> Iterator[None]:
        try:
            yield
        except DEFERRED_ERRORS:
            self._on_failure()
            self.check_connected()
            raise

    def check_connected(self) -> None:
        """Raise the error that has cut this rank off from an elastic job, if any; needs no other rank."""
        collectives = self._collectives
        if isinstance(collectives, ElasticCollectives):
            client = collectives.elastic_group.client
            if client.fenced or client.failure is not None:
                self._on_failure()
                raise client.failure or PeerLost(
                    f"pipeline {self._world.pipeline} was declared lost, and cannot rejoin a Trainer"
                )

    def check_shared(self, directory: str, *, option: str, **terms: bool) -> None:
        """Check that all hosts see the main rank's `directory`, as `sharing.check_shared` does with the `terms`."""
        with self._failing_if_cut_off():
            is_main = self._is_main()
            check_shared(directory, self._collectives, option=option, is_main=is_main, of_main=self.of_main, **terms)

    def are_alike(self, value: Any) -> bool:
        """Return whether all ranks have the same JSON value."""
        return self.agree(_Compared((value,))).value is not None

    def on_any_rank(self, holds: bool) -> bool:
        return self.agree(_OnAnyRank(holds)).holds

    def of_main(self, value: Any) -> Any:
        """Return the main rank's JSON value; the lowest rank's value if the main rank has just been lost."""
        of_main = (value,) if self._is_main() else None
        shared = self.agree(_Shared(of_main, of_lowest=(value,)))
        (value,) = shared.of_chosen or shared.of_lowest
        return value

    def from_all_pipelines(self, data: Tensor, lengths: Mapping[int, int]) -> list[Tensor]:
        """Return the bytes of each pipeline of a static job, given the length of every rank's `data`.

        All stages of a pipeline give the same values.
        """
        world = self._world
        collectives = self._collectives
        assert isinstance(collectives, StaticCollectives)
        is_rectangle = world.placement.is_rectangle
        group: Any = collectives.column() if is_rectangle else self._world.job_group
        stage = world.stage if is_rectangle else 0
        sources = [world.rank_of(pipeline, stage) for pipeline in range(world.num_pipelines)]
        padded = data.new_zeros(max(lengths[source] for source in sources))
        if world.rank in sources:
            padded[: len(data)] = data
        gathered = [torch.empty_like(padded) for _ in range(group.size())]
        with world.waiting("the results of other pipelines", sources):
            dist.all_gather(gathered, padded, group=group)
        return [gathered[dist.get_group_rank(group, source)][: lengths[source]] for source in sources]

    def from_pipeline(self, source: int, value: Any) -> Any:
        """Return the nested host tensors that this stage has in one pipeline of a static job."""
        collectives = self._collectives
        assert isinstance(collectives, StaticCollectives)
        if not self._world.placement.is_rectangle:  # all stages of a pipeline have the same value
            return transfer(value, self._world.job_group, source=self._world.rank_of(source, 0))
        return transfer(value, collectives.column(), source=source)
