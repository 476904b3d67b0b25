"""Report once what slows a job down: its all-reduce or, without --replan, a lasting straggler."""

import json
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence

from heturun.launch.events import JobEvent, Published
from heturun.launch.process_plan import Process
from heturun.launch.supervisor.all_reduce_wait import LEAST_UPDATES, Cause, explain_wait
from heturun.launch.supervisor.status_poll import StatusPoller, StatusReply
from pipeline.core.attempt import ALL_REDUCE_OPTIONS, WORKLOAD_OUTLINE, AllReduceOptions
from pipeline.core.io.formatting import noun_for
from pipeline.core.loading_time import Loading, slowest_loading

MEASURE_S = 10.0
MAX_NAMED = 4


class StragglerWatch:
    """Polls the workers on threads, starting when their leader has described the job.

    Args:
        advise: given a subject and a line, prints the line unless a line on that subject has been printed.
    """

    def __init__(
        self, processes: Sequence[Process], poller: StatusPoller, advise: Callable[[str, str], object]
    ) -> None:
        self._processes = processes
        self._poller = poller
        self._advise = advise
        self._unstarted: dict[str, Callable[[str], None]] = {
            WORKLOAD_OUTLINE: self._watch_speeds,
            ALL_REDUCE_OPTIONS: self._watch_all_reduce,
        }
        self._closed = threading.Event()

    def observe(self, event: JobEvent) -> None:
        if isinstance(event, Published) and event.key in self._unstarted:
            watch = self._unstarted.pop(event.key)
            threading.Thread(target=watch, args=(event.value,), name="straggler watch", daemon=True).start()

    def close(self) -> None:
        self._closed.set()

    def _polls(self) -> Iterator[Mapping[int, StatusReply]]:
        while not self._closed.wait(MEASURE_S):
            yield self._poller.poll()

    def _watch_all_reduce(self, published: str) -> None:
        """Name the causes that two polls in a row agree on, with a few updates between them."""
        options = AllReduceOptions(*json.loads(published))
        earlier: Collection[Cause] = ()
        judged_updates = 0
        for replies in self._polls():
            rows = {row["rank"]: row for reply in replies.values() for row in reply.rows}
            updates = min((row["updates"] for row in rows.values()), default=0)
            if 0 <= updates - judged_updates < LEAST_UPDATES:  # a script's next training counts from 0 again
                continue
            judged_updates = updates
            lines = explain_wait(self._processes, rows, options)
            confirmed = [cause for cause in lines if cause in earlier]
            if confirmed and not self._closed.is_set():
                for cause in confirmed:
                    self._advise(cause.value, lines[cause])
                return
            earlier = lines

    def _watch_speeds(self, outline: str) -> None:
        search = None
        for compute_s, loading in own_times(self._polls(), ranks=len(self._processes)):
            if search is None:  # a short job need not import NumPy
                from pipeline.replan.stragglers import StragglerSearch
                from pipeline.replan.workload import Workload

                search = StragglerSearch(Workload.from_json(outline), [process.host for process in self._processes])
            stragglers = search.measured(compute_s, loading)
            if stragglers is not None and not self._closed.is_set():
                cause = Cause.LATE_REPLICA if stragglers.loading == stragglers.slowdowns.keys() else Cause.SLOW_REPLICA
                self._advise(cause.value, self._describe(stragglers.slowdowns, stragglers.gain, stragglers.loading))
                return

    def _describe(self, slowdowns: Mapping[int, float], gain: float, loading: Collection[int]) -> str:
        ranks = sorted(slowdowns, key=slowdowns.__getitem__, reverse=True)
        names = []
        for rank in ranks[:MAX_NAMED]:
            how = "loads its data slowly, and is" if rank in loading else "computes"
            names.append(f"{self._processes[rank]} {how} {slowdowns[rank]:.1f} times slower")
        if len(ranks) > MAX_NAMED:
            names.append(f"and {len(ranks) - MAX_NAMED} more")
        return (
            f"persistent {noun_for(len(names), 'straggler')}: {', '.join(names)}; --replan would move work to the "
            f"others, and make the job about {gain:.1f} times as fast if their memory allows"
        )


def own_times(
    polls: Iterable[Mapping[int, StatusReply]], *, ranks: int
) -> Iterator[tuple[list[float], list[Loading | None]]]:
    """Yield each rank's compute seconds per update and its loading time, whenever all have made another update."""
    before: list[tuple[int, float]] = []
    for replies in polls:
        rows = [replies[rank].rows[-1] for rank in range(ranks) if rank in replies and replies[rank].rows]
        now = [row["computed"] for row in rows if row["computed"]]
        if len(now) < ranks:  # a rank is starting, or lost
            before = []
            continue
        progress = [(new[0] - old[0], new[1] - old[1]) for new, old in zip(now, before, strict=False)]
        if any(updates == 0 for updates, _ in progress):
            continue
        before = now
        if progress and all(updates > 0 and seconds > 0 for updates, seconds in progress):  # else a rank restarted
            compute_s = [seconds / updates for updates, seconds in progress]
            yield compute_s, [slowest_loading([row.get("loading")]) for row in rows]
