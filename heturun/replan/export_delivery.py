"""The launcher's part in `heturun join --export`: have the final weights written, and the hosts fetch them."""

import threading
import time
from collections.abc import Callable

from heturun.launch.events import JobEvent, Published
from heturun.replan.admission import Member, in_parallel
from heturun.replan.host.exports import RECEIVE
from heturun.replan.members import Members
from heturun.replan.replanned_job import ReplannedJob
from pipeline.cluster.launcher_client import EXPORT_WANTED, EXPORTED

TRANSFER_S = 24 * 3600.0  # long, since the receiver times out by itself when no byte arrives
RETRY_FOR_S = 120.0  # counted from a host's first failure; a host whose address has changed reconnects in this time
RETRY_EVERY_S = 2.0


class ExportDelivery:
    """Delivers the final weights to the hosts that want them; one object serves all attempts. `note` prints a line."""

    def __init__(self, members: Members, note: Callable[[str], None]) -> None:
        self._members = members
        self._note = note
        self._job: ReplannedJob | None = None
        self._has_asked = False
        self._source: str | None = None  # the host whose worker has written the weights
        self._has_given_up = threading.Event()

    def begin(self, job: ReplannedJob) -> None:
        self._job = job
        self._has_asked = False
        self._source = None

    def ask_workers(self) -> None:
        """Tell the running attempt to write its final weights, as soon as a host wants them."""
        if self._job is not None and not self._has_asked and self._receivers():
            self._has_asked = True
            self._job.control.publish(EXPORT_WANTED, "yes")

    def observe(self, event: JobEvent) -> None:
        if self._job is not None and isinstance(event, Published) and event.key == EXPORTED:
            self._source = self._job.plan.who(event.rank).host

    def deliver(self) -> None:
        """Have the hosts fetch the weights of the attempt that has finished; a failure gets a warning."""
        source = next((member for member in self._members.alive() if member.name == self._source), None)
        if source is None:
            return

        def deliver_to(member: Member) -> None:
            problem = self._send(member.name, source.id)
            if problem is None:
                self._note(f"host {member.name} has received the trained weights")
            else:
                self._note(f"warning: host {member.name} has not received the trained weights: {problem}")

        in_parallel(deliver_to, self._receivers())

    def give_up(self) -> None:
        """Stop retrying transfers, since the launcher is about to exit."""
        self._has_given_up.set()

    def _send(self, host: str, source_id: str) -> str | None:
        """Have a host fetch the weights, retrying a failed transfer; return the problem, or None on success."""
        deadline = None
        while True:
            try:
                return self._members.ask(host, {"type": RECEIVE, "peer": source_id}, timeout_s=TRANSFER_S).get(
                    "problem"
                )
            except OSError as error:
                if deadline is None:
                    deadline = time.monotonic() + RETRY_FOR_S
                    self._note(f"sending the weights to host {host} failed ({error}); retrying for {RETRY_FOR_S:g} s")
                if time.monotonic() >= deadline or self._has_given_up.wait(RETRY_EVERY_S):
                    return str(error)

    def _receivers(self) -> list[Member]:
        return [member for member in self._members.alive() if member.wants_export]
