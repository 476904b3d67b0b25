"""The launcher's list of hosts under --replan: it starts their services, admits newcomers, and adopts a lost job.

    dials ──► key ──► version ──► no other job's snapshots ──► reachable by all ──► model, data, options ──► member

Services that this launcher has started, and members that dial again, skip the last two checks. If the launcher has no
worker, the job's first host skips the last check, since that host's command defines what the job trains.

Every member stores the job (`StoredJob`), and once the job has saved, a copy is stored next to the key file. A launcher
that finds such a job under its key continues it with a far higher attempt number, so the hosts obey the new launcher
even if the old one was only frozen or cut off. There is no election. A job without a key file may be found through its
directory. `start_rule.py` decides which job is continued, perhaps only after a provisional start (`naming.py`).
"""

import json
import os
import secrets
import socket
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from heturun.agent.main import LOOPBACK
from heturun.launch import hosts
from heturun.launch.backends.launchers import LaunchCommand, Routes
from heturun.launch.cluster_config import Cluster, Node
from heturun.launch.events import JobEvent, Published
from heturun.launch.process_plan import ProcessPlan
from heturun.launch.supervisor.control_server import ControlServer
from heturun.launch.supervisor.recovery import HEALTHY_S, UNREACHABLE
from heturun.replan import admission
from heturun.replan.admission import Member, in_parallel
from heturun.replan.earlier_launcher import WHICH_JOB
from heturun.replan.host import requests, state, stored_job
from heturun.replan.host.agents import EXIT_S
from heturun.replan.host.assignment import Assignment, JobShape, name
from heturun.replan.host.keys import KEY_BYTES, write_key
from heturun.replan.host.probe import CommandDiffers, probe
from heturun.replan.host.stored_job import StoredJob
from heturun.replan.invitation import Endpoint, is_private, write_invitation
from heturun.replan.key_record import KeyRecord
from heturun.replan.networks import REACH_S, DirectNetwork, Network, RelayNetwork
from heturun.replan.saved_work import SavedWork, StartRefused
from heturun.replan.services import HostedAgent, ServiceStarter, host_config, own_node, why_late
from heturun.replan.start_rule import Start
from pipeline.checkpointing.job_link import newest_checkpoint
from pipeline.cluster.launcher_client import IDENTITY
from pipeline.cluster.secure import channel as wire
from pipeline.cluster.secure.pending_connections import PendingConnections
from pipeline.cluster.version_check import VersionChecker, version_info
from pipeline.core.deadlines import DEADLINES
from pipeline.core.io.formatting import plural
from pipeline.core.named_directory import NamedDirectory
from pipeline.errors import UserError

ADOPTION_STEP = 10_000  # an adopting launcher adds 1 to 2 times this, so two launchers use different attempt numbers
REDIAL_S = DEADLINES.redial_s
ADOPT_S = DEADLINES.adopt_s
HELLO_S = 60.0  # timeout for the first message of a connection
MAX_ABSENT = 32  # most former members that stay in the stored list
RETRY_S = DEADLINES.host_retry_s
AFTER_LEAVING_S = 300.0  # delay before the service of a host that has asked to leave is started again
# The fields of `StoredJob` that a command sets, and that `Members.restore` resets.
SET_BY_COMMAND = ("reference", "version", "description", "host", "directory", "checkpoint", "is_linked")


class Members:
    """The hosts of a job; a context manager. Thread-safe; `note` prints a line.

    Args:
        saved_work: what the command has found of earlier jobs, and its key file, which is created if it is missing.
        listen: the port at which hosts may join.
        invited_at: the address that is written into the key file, which then is an invitation.
        relay: all connections between hosts pass through the `listen` port.
        silent: why hosts have just failed to answer, so that nobody waits for them again. `decide` adds to it.
        is_ending: returns whether the launcher has been signalled.
        identity: the private key for ssh.
        timeout_s: time for the services of the cluster's hosts to start.

    Attributes:
        is_provisional: the job has begun as a new one, and `settle` has yet to confirm that.
        network: how the launcher and the members reach each other.
        relay_host: the launcher's host under --relay, else None.
        on_change: called on any thread when a host is admitted, is lost or wants to leave, or `superseded` is set.
        adopted: what a lost launcher has passed to `remember`, if this one continues its job.
        is_resumed: the adopted job has been found through its directory, and is resumed as a checkpoint would be.
        starts_over: the adopted job's layout does not apply to this command, so the first attempt has the user's.
        superseded: a launcher with a higher attempt number has the hosts.
        finished: set by the caller once the final weights are written; the hosts then delete their snapshots.
        paused: set by the caller if the job is only interrupted; the joined hosts then wait for a new launcher.
        awaits_snapshots: set by the caller if the first workers need absent hosts; `begin_attempt` clears it.
    """

    def __init__(
        self,
        plan: ProcessPlan,
        saved_work: SavedWork,
        *,
        listen: int | None,
        identity: Path | None,
        timeout_s: float,
        note: Callable[[str], object],
        is_provisional: bool = False,
        is_ending: Callable[[], bool] = lambda: False,
        relay: bool = False,
        invited_at: str | None = None,
        silent: dict[str, str] | None = None,
    ) -> None:
        self._plan = plan
        self.saved_work = saved_work
        self._key_file = saved_work.key_file
        self._invited_at = invited_at
        self._timeout_s = timeout_s
        self._note = note
        self._own = own_node(plan)
        self._nodes = {node.host: node for node in (self._own, *plan.cluster.nodes)}
        self._local_only = listen is None and all(hosts.is_here(node.host, node.address) for node in plan.cluster.nodes)
        self._key = saved_work.key or saved_work.start.key or secrets.token_bytes(KEY_BYTES)
        self._name = secrets.token_hex(8)
        self._digest = stored_job.key_digest(self._key)
        self._record = KeyRecord(self._key_file, self._digest, note)
        self.network: Network
        self.relay_host: str | None = None
        if relay:
            self.network = RelayNetwork()
            self.relay_host = self._own.host
        else:
            self.network = DirectNetwork(self._key)
        self._afresh = saved_work.command.afresh
        self.is_provisional = is_provisional
        self._is_ending = is_ending
        self._silent = {} if silent is None else silent
        try:
            listener = wire.listen(local_only=self._local_only, port=listen or 0)
        except OSError as error:
            raise UserError(f"--listen {listen}: {os.strerror(error.errno or 0)}; use another port") from None
        self._port = int(listener.getsockname()[1])
        self._listening_since = time.monotonic()
        self._pending = PendingConnections(listener)
        self._starter = ServiceStarter(
            plan,
            self._key,
            own=self._own,
            warn=note,
            name=self._name,
            port=self._port,
            identity=identity,
            resident=listen is not None,
            earlier_root=saved_work.earlier_root,
        )
        self._version = version_info()
        self._changed = threading.Condition()
        self._admitting = threading.Lock()
        self._members: dict[str, Member] = {}
        self._connected: set[Member] = set()  # includes hosts that are not admitted yet
        self._job: StoredJob | None = None  # None until it is known whether an earlier job is continued
        self._earlier: StoredJob | None = None  # the earlier job's record, as it was found
        self._failures = dict(self._silent)  # why the service of a cluster's host has ended
        self._late: list[str] = []  # the cluster's hosts that have not answered at the start
        self._pauses: dict[str, float | None] = {}  # delay before a released host restarts; None: never
        self._has_begun = False
        self._closed = False
        self._is_open = False
        self.on_change: Callable[[], object] = lambda: None
        self.adopted: Mapping[str, Any] | None = None
        self.is_resumed = False
        self.starts_over = False
        self.superseded = False
        self.finished = False
        self.paused = False
        self.awaits_snapshots = False

    # --- opening and closing

    def __enter__(self) -> Members:
        try:
            threading.Thread(target=self._accept, name="members", daemon=True).start()
            self._open()
        except BaseException:
            self.__exit__()
            raise
        return self

    def _open(self) -> None:
        saved_work = self.saved_work
        if self.is_provisional:
            self._begin_new()
            self._start_services(None)
            own_failure = self._why_absent().get(self._own.host)
            if own_failure is not None:
                raise UserError(own_failure)
            return
        root = None
        if self._hosts_may_bring_job:
            self._until(lambda: bool(self._stored()), REDIAL_S)
        if saved_work.key is not None:
            saved_work.reconsider(self._stored())
        # A job without a directory has not asked the cluster's hosts for their records, so their services bring those.
        awaits_services = self._hosts_may_bring_job and not saved_work.command.directory
        if not awaits_services:
            self._follow_decision()
        if saved_work.key is not None and not self._afresh:
            on_disk = state.saved_states(self._key, saved_work.earlier_root)
            is_free = any(saved.has_this_host_name and not saved.is_in_use() for saved in on_disk)
            root = self._take_over_own_host(is_free=is_free)
        self._write_key_file()
        self._start_services(root)
        if awaits_services:
            saved_work.reconsider(self._stored())
            self._follow_decision()
        self._finish_opening()

    def _finish_opening(self) -> None:
        for host, failure in self._why_absent().items():
            if self.lacks_hosts or host == self._own.host:
                raise UserError(failure)
            self._note(f"{failure.partition('; ')[0]}; continuing without it")
        if self._afresh:
            abandoned = self._record.read()
            if abandoned is not None:
                self._record.remove(abandoned)
        self._is_open = True
        self._announce(is_new=self.saved_work.start.job is None)

    @property
    def lacks_hosts(self) -> bool:
        """Whether a host of the cluster has not answered, which is a usage error for a job that has never trained."""
        if self._is_open or self.saved_work.has_trained or self.saved_work.start.job is not None:
            return False
        return bool(self._why_absent())

    def _why_absent(self) -> dict[str, str]:
        absent = [host for host in self._late if host not in self._members]
        return {host: self._failures.get(host) or why_late(host, self._timeout_s) for host in absent}

    def decide(self, named: NamedDirectory) -> Start:
        """Decide what the command continues, now that a worker has named its directory. May wait for hosts."""
        saved_work = self.saved_work
        self._silent.update(self._why_absent())
        saved_work.rename(named)
        saved_work.find()
        if self._hosts_may_bring_job:
            left_s = self._listening_since + REDIAL_S - time.monotonic()
            self._until(lambda: bool(self._stored()), left_s)
        if saved_work.key is not None:
            saved_work.reconsider(self._stored())
        return saved_work.start

    def settle(self) -> None:
        """Keep the new job that has begun, unless `decide` has found a refusal or hosts are lacking: `UserError`."""
        self.saved_work.accept()
        with self._changed:
            assert self._job is not None
            self._job = self.saved_work.as_new(self._job)
            self._update()
        if self.is_provisional:
            self._write_key_file()
            self._finish_opening()
            self.is_provisional = False
            self._update()

    def follow(self, named: NamedDirectory) -> None:
        """Move the job to the directory that its running attempt has named, if that is another one."""
        if self.saved_work.follow(named):
            with self._changed:
                assert self._job is not None
                self._job = self.saved_work.placed(self._job)
                self._update(has_link=False)

    @property
    def _hosts_may_bring_job(self) -> bool:
        """Whether the key file may belong to an unfinished job whose record has not been found so far."""
        return self.saved_work.key is not None and not self._afresh and not self.saved_work.start.is_by_key

    def _write_key_file(self) -> None:
        is_new = self.saved_work.key is None
        if self._key_file is not None and self._invited_at is not None:
            write_invitation(self._key_file, self._key, Endpoint(self._invited_at, self._port), is_new=is_new)
        elif self._key_file is not None and is_new:
            write_key(self._key_file, self._key, is_new=True)

    def _begin_new(self) -> None:
        with self._changed:
            self._job = self.saved_work.new_job(secrets.token_hex(8))
            self._update()

    def _follow_decision(self) -> None:
        """Begin or continue the job that `start_rule.py` has chosen; raise `StartRefused` if it has refused."""
        self.saved_work.accept()
        start = self.saved_work.start
        if start.job is None:
            self._begin_new()
        elif start.is_by_key:
            self._adopt(start.job)
        else:
            self._continue(start.job)

    def _continue(self, job: StoredJob) -> None:
        """Continue a job that has stopped, and so has no services to call.

        The job publishes a new identity. Only a planned layout, a repeated roll-back and a Trainer without a
        checkpoint need the earlier identity.
        """
        must_match = self.saved_work.start.must_match
        if must_match and job.version != self._version["edition"]:  # the workers compare only within one version
            try:
                self._compare(job)
            except CommandDiffers as error:
                self.saved_work.find(difference=str(error).partition("; ")[0])
                self._follow_decision()
                return
        self._earlier = job
        self.is_resumed = True
        self.starts_over = not self.saved_work.keeps_plan
        has_planned_layout = not self.starts_over and not (job.description or {}).get("has_users_layout")
        if has_planned_layout or must_match or self.saved_work.command.rolls_back:
            job = _for_version(job, self._version["edition"])
        else:
            job = replace(job, reference=None, version="")
        with self._changed:
            self._job = replace(self.saved_work.placed(job), attempt=_outranking(job.attempt))
            self.adopted = job.description
            self._update()

    @property
    def has_changed(self) -> bool:
        """Whether a continued job has published another model, other data or other options than it had."""
        if self._earlier is None or self._earlier.reference is None or self.identity is None:
            return False
        before = json.loads(self._earlier.reference["identity"])
        now = json.loads(self.identity)
        return any(before.get(part) != now.get(part) for part in ("model", "data", "values", "options"))

    def restore(self) -> None:
        """Give a continued job its earlier record back, since this command has been refused."""
        earlier = self._earlier
        if earlier is not None:
            self._update(**{field: getattr(earlier, field) for field in SET_BY_COMMAND})

    def _start_services(self, own_root: str | None) -> None:
        """Start the services of the cluster's hosts, and wait until each has answered or failed."""
        missing = self._missing()
        for node in self._nodes.values():
            root = own_root if node is self._own else None
            threading.Thread(target=self._keep_running, args=(node, root), daemon=True).start()
        self._until(lambda: all(host in self._members or host in self._failures for host in missing), self._timeout_s)
        self._late = [host for host in missing if host not in self._members]

    def _announce(self, *, is_new: bool) -> None:
        """Say which job this is, whether it starts at step 0, and how hosts join it."""
        assert self._job is not None
        job_name = stored_job.job_name(self._digest, self._job.run)
        if not is_new:
            self._note(f"adopted the job {job_name} of an earlier launcher, with {', '.join(self._members)}")
        command = self.saved_work.command
        checkpoint = None
        if command.resumes and command.directory:
            checkpoint = newest_checkpoint(Path(command.origin or command.directory))
        if checkpoint is not None and not self._job.saved:
            self._note(f"job {job_name} continues from a checkpoint")
        elif is_new and self.saved_work.has_trained:
            self._note(f"job {job_name} continues from the last checkpoint, if there is one")
        elif not self._job.saved:
            reason = "is new" if is_new else "has no snapshot"
            self._note(f"job {job_name} {reason}: it starts at step 0, unless the script loads a checkpoint")
        unfinished = [saved for saved in state.saved_states() if saved.snapshot is not None]
        if self._job.is_linked:  # these snapshots are deleted when this job has finished
            unfinished = [saved for saved in unfinished if saved.digest not in (self._digest, *self._job.abandoned)]
        others = {saved.name for saved in unfinished} - {job_name}
        if is_new and others:
            self._note(
                f"this host stores snapshots of {plural(len(others), 'unfinished job')}; heturun jobs lists them"
            )
        if self._invited_at is not None:
            self._announce_invitation(self._invited_at)
        elif self.network.is_relayed:
            self._note(
                f"hosts can join with: heturun join HOST:PORT --key-file {self._key_file} -- COMMAND; "
                f"for HOST:PORT, substitute this host's public address and the port that is mapped to {self._port}"
            )
        elif self._key_file is not None:
            address = wire.join_address(socket.gethostname(), self._port)
            self._note(f"hosts can join with: heturun join {address} --key-file {self._key_file} -- COMMAND")

    def _announce_invitation(self, address: str) -> None:
        self._note(
            f"hosts can join with: heturun join {self._key_file} -- COMMAND; keep that file as secret as a password; "
            f"it points them to {address}"
        )
        if is_private(address):
            self._note(
                "that address is reachable only from this network; "
                f"for others, forward a port of your router to {self._port}, and pass --public-address HOST:PORT"
            )

    def _stored(self) -> list[tuple[str, StoredJob, int | None]]:
        """Return the name, the record and the snapshot's step of each host that has dialled with a record."""
        with self._changed:
            return [(member.name, member.stored, member.saved_step) for member in self._connected if member.stored]

    def _adopt(self, job: StoredJob) -> None:
        """Continue the key file's job: compare it with the command, and call its members."""
        self._earlier = job
        job = _for_version(job, self._version["edition"])
        if any(node.workers for node in self._nodes.values()):
            try:
                self._compare(job)
            except UserError as error:
                if self.saved_work.command.rolls_back and isinstance(error, CommandDiffers):
                    self._earlier = None
                    self.saved_work.find(difference=str(error).partition("; ")[0])
                    self._follow_decision()
                    return
                if not self.saved_work.start.may_change:
                    raise StartRefused(self._why_not_continued(job, error)) from None
                job = replace(job, reference=None, version="")  # the resuming workers check the change
                self.starts_over = True
        with self._changed:
            self._job = replace(self.saved_work.placed(job), attempt=_outranking(job.attempt))
            self.adopted = job.description
            for member in self.alive():
                # This service was started before the job was known. The host's next service takes another directory.
                if admission.why_other_job(member, job, self._digest):
                    self._end(member, 1, "its directory has the snapshots of another job")
            self._update()
        if job.is_relayed or self.network.is_relayed:
            self._wait_for_members(job)
        else:
            self._call_members(job)

    def _compare(self, job: StoredJob) -> None:
        """Run the command alone, to compare it with a job that has published its identity; raises as `probe`."""
        reference = _for_version(job, self._version["edition"]).reference
        if reference is None:
            return
        shape = {**reference["shape"], "switches": []}  # this launcher's switches must match the job's
        config = replace(host_config(self._plan, self._own), workers=0)
        self._note("comparing this command with that of the unfinished job")
        probe(config, {**reference, "shape": shape}, relay=self.network.is_relayed)

    def _why_not_continued(self, job: StoredJob, error: UserError) -> str:
        step = f" at step {job.step}" if job.step else ""
        return (
            f"{self.saved_work.command.key_option} belongs to an unfinished job{step}, which this host cannot "
            f"continue: {error}; for a new job, use a new key file or --start-afresh"
        )

    def _wait_for_members(self, job: StoredJob) -> None:
        """Give the members of an adopted job time to dial, and to be admitted. They keep trying this port."""

        def returning() -> set[Member]:
            return {member for member in self._connected if member.returns_to(job)}

        left_s = self._listening_since + REDIAL_S - time.monotonic()
        self._until(lambda: len(returning()) >= len(job.members), left_s)
        self._until(lambda: returning().issubset(self.alive()), ADOPT_S)

    def _call_members(self, job: StoredJob) -> None:
        """Tell the members of an adopted job to dial this launcher, and wait for those that answer."""
        answers = in_parallel(self._call, job.members)
        silent = [address for address, answer in zip(job.members, answers, strict=True) if answer is None]
        threading.Thread(target=self._keep_calling, args=(silent,), daemon=True).start()
        self._until(lambda: {*filter(None, answers)} <= {member.id for member in self.alive()}, ADOPT_S)

    def _call(self, address: str) -> str | None:
        """Tell a service to dial this launcher; return its id, or None if it does not answer."""
        with suppress(OSError, KeyError):
            message = {"type": "redial", "attempt": self.attempt, "port": self._port}
            return str(requests.call(address, self._key, message, timeout_s=requests.CONNECT_S)["id"])
        return None

    def _keep_calling(self, addresses: Sequence[str]) -> None:
        """Call the members that have not answered: they may be cut off with the old launcher, and still obey it."""
        while addresses and not self._until(lambda: self._closed, RETRY_S):
            addresses = [address for address in addresses if self._call(address) is None]

    def _take_over_own_host(self, *, is_free: bool) -> str | None:
        """End the service that an adopted job has on this host, so that the launcher's command gets its snapshots.

        Returns the root of that service's state directory. `is_free`: this host has an unused state directory for the
        key, so a service that has joined by itself is left running.
        """
        local = [member for member in self.alive() if self.network.is_here(member)]
        started = [member for member in local if member.starter]
        if not local or not self._own.workers or (is_free and not started):
            return None
        member = (started or local)[0]
        self._end(member, 0, "a launcher on this host has taken over")
        self._until(lambda: member not in self._connected, 2 * EXIT_S)
        return str(Path(member.directory).parent)

    def _keep_running(self, node: Node, root: str | None) -> None:
        """Run the service of a cluster's host whenever that host is not a member."""
        delay_s = 0.0
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._closed or node.host not in self._members)
            pause_s = self._pauses.pop(node.host, 0.0)
            if pause_s is None or self.superseded or self._until(lambda: self._closed, pause_s):
                return
            run = None if self._job is None else self._job.run
            started_at = time.monotonic()
            why = self._starter.run(node, local_only=self._local_only, root=root, run=run)
            with self._changed:
                self._failures.setdefault(node.host, why)
                self._changed.notify_all()
            if time.monotonic() - started_at > HEALTHY_S:
                delay_s = 0.0
            delay_s = max(RETRY_S, UNREACHABLE.after(delay_s))  # the attempt must first have noticed the loss
            self._until(lambda: self._closed, delay_s)

    def __exit__(self, *_: object) -> None:
        with self._changed:
            self._closed = True
            connected = list(self._connected)
            self._changed.notify_all()
        self._pending.close()
        if self.finished and self._job is not None:
            self._record.remove(self._job)
            self.saved_work.unlink(self._job)
        elif self._is_open and self._job is not None and not self.superseded:
            self.saved_work.link(self._job, self._digest, waits=True)
        text = (
            "the job has finished"
            if self.finished
            else "the job has ended early; see its launcher's output for the reason"
        )
        ended = [member for member in connected if self._ends_with_launcher(member)]
        for member in ended:
            self._end(member, 0 if self.finished else 1, text)
        of_cluster = [member for member in ended if member.name in self._nodes]
        self._until(lambda: self._connected.isdisjoint(of_cluster), 2 * EXIT_S)
        for member in connected:
            member.channel.close()
        if not self.superseded:
            self._starter.close(1.0)

    def _ends_with_launcher(self, member: Member) -> bool:
        """Return whether a host's service exits now. Other services lose the connection, and wait for a launcher."""
        if self.superseded:
            return False
        if member.starter == self._name:  # rerunning the command starts this service again
            return True
        if not self._is_open:
            return False
        is_of_cluster = bool(member.starter) and member.name in self._nodes
        return self.finished or is_of_cluster or not self.paused

    def how_to_continue(self) -> list[str]:
        """Return a line for the user of a job that ends early, and whose hosts keep snapshots."""
        own_host = self._members.get(self._own.host)
        if self.finished or self.superseded or own_host is None:
            return []
        command = self.saved_work.command
        if self._job is not None and self._job.is_linked and (self.saved_work.is_written or command.is_trainer):
            resume = "resume_from_checkpoint=True if it has a checkpoint" if command.is_trainer else "--resume"
            if self._afresh:
                return [f"heturun: to continue, run the job again without --start-afresh, and with {resume}"]
            return [] if command.resumes else [f"heturun: to continue, run the job again with {resume}"]
        directory = Path(own_host.directory)
        key_file = self._key_file or state.preserve_key(self._key, directory)
        saved_where = "the snapshots remain on the hosts"
        if state.newest_snapshot(directory) is not None:
            saved_where += f", for example in {directory}"
        again = "run the job again"
        if self._afresh:
            again += " without --start-afresh, and"
        if self._invited_at is not None:
            return [f"heturun: {saved_where}; to continue, {again} with --invite {key_file}"]
        listen = f"--listen {self._port}"
        if self.network.is_relayed:
            listen += " --relay"
        return [f"heturun: {saved_where}; to continue, {again} with {listen} --key-file {key_file}"]

    # --- the list

    def alive(self) -> list[Member]:
        """Return the members, with the cluster's hosts first and in its order."""
        with self._changed:
            return [self._members[host] for host in {**self._nodes, **self._members} if host in self._members]

    def cluster(self) -> Cluster:
        """Return the members that are not leaving. The cluster's chief stays chief if it is among them."""
        nodes = [member.node for member in self.alive() if not member.leaving]
        chief = next((node.host for node in nodes if node.host == self._plan.cluster.chief.host), self.here)
        return replace(self._plan.cluster, nodes=tuple(replace(node, chief=node.host == chief) for node in nodes))

    @property
    def here(self) -> str:
        """The name of the launcher's host, or of another member while that host is missing."""
        return next((member.name for member in self.alive() if not member.leaving), self._own.host)

    @property
    def admits_hosts(self) -> bool:
        return self._key_file is not None

    @property
    def may_grow(self) -> bool:
        """Whether a host may still join or come back."""
        return self.admits_hosts or any(self._pauses.get(host, 0) is not None for host in self._missing())

    def _missing(self) -> list[str]:
        return [host for host in self._nodes if host not in self._members]

    def ask(self, host: str, message: wire.ControlMessage, *, timeout_s: float) -> wire.ControlMessage:
        """Return a member's reply to a request; raises `OSError` if it is gone, is silent, or its handler fails."""
        message = {**message, "attempt": self.attempt}
        return self.network.ask(self._member(host), message, timeout_s=timeout_s)

    def check(self, timeout_s: float = 5.0) -> None:
        """Drop the members that do not answer within `timeout_s`. A dropped member that is alive dials again."""

        def check(member: Member) -> None:
            try:
                if member.channel.silent_s >= wire.LOST_S - 1:  # an idle host acknowledges a probe every 2 s
                    raise TimeoutError("the host has already stopped responding")
                self.ask(member.name, {"type": "ping"}, timeout_s=timeout_s)
            except OSError as error:
                if isinstance(error, requests.Superseded):
                    self.superseded = True
                member.channel.close()
                self._drop(member)

        in_parallel(check, self.alive())

    def drop_silent(self, hosts: Collection[str], lost_s: float) -> None:
        """Drop those of these members whose machine has acknowledged nothing for `lost_s`."""
        for member in self.alive():
            if member.name in hosts and member.channel.silent_s >= lost_s:
                self._note(f"host {member.name} has been silent for {lost_s:g} s")
                member.channel.close()
                self._drop(member)

    def check_disks(self) -> None:
        """Find out which members have a full disk, and warn of each once. Their workers could not resume a snapshot."""

        def check(member: Member) -> None:
            with suppress(OSError):  # the host is lost
                problem = self.ask(member.name, {"type": "disk"}, timeout_s=requests.CONNECT_S).get("problem")
                if problem and not member.disk_problem:
                    self._note(f"warning: host {member.name} is unused until it can write to disk again: {problem}")
                member.disk_problem = problem

        in_parallel(check, self.alive())

    def release(self, host: str, reason: str | None = None) -> None:
        """Let a leaving host exit or, given a `reason`, expel a host permanently."""
        member = self._members.get(host)
        if member is None:
            return
        if reason:
            self._pauses[host] = None
            self._end(member, 1, f"rejected by the launcher: {reason}")
        else:
            self._pauses[host] = AFTER_LEAVING_S
            self._end(member, 0, "this host has left the job")

    def _member(self, host: str) -> Member:
        member = self._members.get(host)
        if member is None:
            raise ConnectionError(f"{host} has left the job")
        return member

    def _end(self, member: Member, status: int, text: str) -> None:
        finished = self.finished and self._members.get(member.name) is member
        with suppress(OSError):  # the host is gone already
            member.channel.send(
                {"type": "end", "attempt": self.attempt, "status": status, "text": text, "finished": finished}
            )
        self._drop(member)

    def _drop(self, member: Member) -> None:
        with self._changed:
            if self._members.get(member.name) is not member:
                return
            del self._members[member.name]
            self.network.remove(member)
            self._changed.notify_all()
        if not self._closed:
            self.on_change()

    def _until(self, done: Callable[[], bool], within_s: float | None) -> bool:
        with self._changed:
            return self._changed.wait_for(done, within_s)

    # --- attempts

    @property
    def attempt(self) -> int:
        return 0 if self._job is None else self._job.attempt

    def begin_attempt(self) -> int:
        """Return the next attempt's number. The hosts store it, and kill what is left of earlier attempts."""
        with self._changed:
            self._has_begun = True
            self.awaits_snapshots = False
            self._update(attempt=self.attempt + 1)
            self.network.begin_attempt(self.attempt)
            return self.attempt

    def remember(self, description: Mapping[str, Any]) -> None:
        """Store JSON values on all hosts, for a launcher that adopts the job."""
        self._update(description=description)

    @property
    def identity(self) -> str | None:
        """The job's identity, with which hosts are compared; None until an attempt of this version publishes it."""
        job = self._job
        if job is None or job.reference is None or job.version != self._version["edition"]:
            return None
        return str(job.reference["identity"])

    @property
    def has_saved(self) -> bool:
        """Whether the job has ever taken a snapshot, under this launcher or another."""
        return self._job is not None and self._job.saved

    @property
    def saved_step(self) -> int:
        """The step of the job's newest snapshot, as its record has it; 0 if that is unknown."""
        return 0 if self._job is None else self._job.step

    def mark_saved(self, step: int = 0) -> None:
        """Record that the job has a snapshot, so that no later launcher starts without it."""
        if not self.has_saved or step != self.saved_step:
            self._update(saved=True, step=step)
        if self._job is not None and not self.superseded:
            self.saved_work.link(self._job, self._digest)
            if self.saved_work.is_written and not self._job.has_link:
                self._update(has_link=True)

    def observe(self, event: JobEvent, plan: ProcessPlan) -> None:
        """Learn the job's model, data and options from the first attempt that publishes them under this version."""
        job = self._job
        version = self._version["edition"]
        if not isinstance(event, Published) or event.key != IDENTITY or job is None or job.version == version:
            return
        first_attempt = job.reference or json.loads(event.value)  # a relaunch may have replaced the schedule
        shape = JobShape.of(plan).to_values()
        reference = {"identity": event.value, "shape": shape, "schedule": first_attempt["schedule"]}
        self._update(reference=reference, version=version)

    def _update(self, **changes: Any) -> None:
        """Change the stored job, and send it to all members."""
        with self._changed:
            if self._job is not None:
                self._job = replace(self._job, port=self._port, members=self._addresses(self._job), **changes)
                if not self._closed and not self.superseded:
                    self._record.write(self._job)
                for member in self._members.values():
                    with suppress(OSError):  # this host's reader thread notices the broken connection
                        member.channel.send({"type": "job", "name": member.name, "job": self._job.to_values()})
            self._changed.notify_all()

    def _addresses(self, job: StoredJob) -> tuple[str, ...]:
        """Return the members' addresses for the job's record. Lost members stay listed unless the job is relayed."""
        present = [self.network.address(member) for member in self._members.values()]
        if job.is_relayed or self.network.is_relayed:
            return tuple(present)
        hosts_now = {wire.split_address(address)[0] for address in present}
        absent = [address for address in job.members if wire.split_address(address)[0] not in hosts_now]
        return (*present, *absent[:MAX_ABSENT])

    def routes(self) -> Routes:
        """Return which members are this machine, and the launcher's address as seen from each."""
        towards = {member.name: self.network.control_ip(member) for member in self.alive()}
        return Routes(frozenset(host for host, ip in towards.items() if ip == LOOPBACK), towards, None, None)

    def launch(self, launch: LaunchCommand, plan: ProcessPlan, control: ControlServer, key: bytes) -> HostedAgent:
        """Have a member start the agent of `launch`, for the attempt's control server, which has this key."""
        host = plan.who(launch.ranks[0]).host
        member = self._members.get(host)
        shape = JobShape.of(plan)
        reference = None if self._job is None else self._job.reference
        if reference is not None and shape.layout.partitions:  # a joined host's command need not give --pipeline
            schedule = shape.layout.schedule or reference["schedule"]
            shape = replace(shape, layout=replace(shape.layout, schedule=schedule))
        assignment = Assignment(
            attempt=self.attempt,
            shape=shape,
            ranks=launch.ranks,
            incarnation=launch.incarnation,
            host=host,
            address=LOOPBACK if member is None else self.network.workers_ip(member),
            port=control.port,
            key=key.hex(),
            lost_s=plan.lost_s,
        )

        def connect() -> wire.Channel:
            if member is None:
                raise ConnectionError("it has left the job")
            return self.network.connect(member, timeout_s=REACH_S, lost_s=plan.lost_s)

        self.network.set_control_server(control)
        return HostedAgent(launch, assignment, connect)

    # --- a service's connection

    def _accept(self) -> None:
        self._pending.serve(self._key, self._serve, lost_s=requests.SILENT_S)

    def _serve(self, channel: wire.Channel) -> None:
        channel.set_timeout(HELLO_S)
        hello = channel.receive()
        channel.set_timeout(None)
        if hello is not None and self.network.take_over(hello, channel):
            return
        with closing(channel), suppress(OSError):  # the host has gone
            peer = channel.peer_address
            if hello is None:
                return
            if hello.get("type") == WHICH_JOB:
                channel.send({"run": "" if self._job is None else self._job.run, "is_ending": self._is_ending()})
                return
            try:
                problem = self._serve_host(hello, channel)
            except (KeyError, TypeError, ValueError) as error:
                problem = f"it sent a malformed message: {error!r:.200}"
            if problem is not None:
                self._note(f"refused {hello.get('host')!s:.80} ({peer}): {problem}")
                channel.send({"type": "refused", "reason": problem})

    def _serve_host(self, hello: wire.ControlMessage, channel: wire.Channel) -> str | None:
        """Admit a host and follow it until it is gone, or return why it is refused."""
        mismatch = VersionChecker(self._version).mismatch({**hello, "type": "agent"})
        if mismatch is not None:
            return mismatch
        member = Member.of(hello, channel)
        problem = self.network.greet(member)
        if problem is not None:
            return problem
        with self._changed:
            self._connected.add(member)
            self._changed.notify_all()
        try:
            problem = self._admit(member, name(hello["host"]))
            while problem is None and not self.superseded:
                message = channel.receive()
                if message is None:
                    break
                if message["type"] == "warning":
                    self._note(f"warning: host {member.name}: {message['text']!s:.500}")
                elif message["type"] == "leaving":
                    member.leaving = True
                elif message["type"] == "superseded" and self._has_begun:
                    self.superseded = True
                self.on_change()
            return problem
        finally:
            self._drop(member)
            with self._changed:
                self._connected.discard(member)
                self._changed.notify_all()

    def _admit(self, member: Member, hostname: str) -> str | None:
        if member.starter == self._name:
            return self._add(member, hostname)
        self._until(lambda: self._closed or (self._job is not None and not self.is_provisional), None)
        if self._closed or self._job is None:
            raise ConnectionError("the job has ended")
        if member.returns_to(self._job):
            return self._add(member, hostname)
        other_job = admission.why_other_job(member, self._job, self._digest)
        if other_job:
            return other_job
        if member.starter:
            return "an earlier launcher started heturun on this host for another job"
        while self._job.reference is None:
            self._until(lambda: self._has_reference or self._needs_first_host, None)
            with self._admitting:
                if self._needs_first_host:
                    return self.network.why_unreachable(member) or self._add(member, hostname)
        self._note(f"{hostname} has connected; comparing its model, data and options with the job's")
        problem = self.network.why_unreachable(member)
        problem = problem or admission.why_different(member, self._job.reference)
        with self._admitting:  # others may have joined meanwhile
            problem = problem or self.network.why_unreachable(member)
            if problem:
                return problem
            return self._add(member, hostname)

    @property
    def _has_reference(self) -> bool:
        return self._job is not None and self._job.reference is not None

    @property
    def _needs_first_host(self) -> bool:
        """Whether nothing is known of the job, and no host is there to run its command."""
        nodes = [*self._nodes.values(), *(member.node for member in self.alive())]
        return not self._has_reference and not any(node.workers for node in nodes)

    def _add(self, member: Member, hostname: str) -> str | None:
        for stale in [other for other in self.alive() if other.id == member.id]:
            stale.channel.close()
            self._drop(stale)
        with self._changed:
            if self._closed:
                raise ConnectionError("the job has ended")
            host = member.name
            job = self._job
            stored = member.stored
            if job is not None:
                other_job = admission.why_other_job(member, job, self._digest)
                if other_job:
                    return other_job
            if member.starter != self._name:
                host = admission.free_name(host, hostname, {self._own.host, *self._members})
            elif host in self._members:
                return f"{host} is already a member"
            node = self._nodes.get(host, member.node) if member.starter else member.node
            member.node = replace(node, host=host, workers=member.node.workers)
            if job is not None and stored is not None and stored.run == job.run and stored.attempt > job.attempt:
                # A new `heturun join` obeys no other launcher; its number just shows that the job's record is old.
                is_awaited = self.awaits_snapshots and not member.was_admitted and not member.starter
                if self._has_begun and not is_awaited:
                    self.superseded = True
                else:
                    self._job = replace(job, attempt=_outranking(stored.attempt))
            if not self.superseded:
                self.network.add(member)
                self._members[host] = member
                self._update(saved=self.has_saved or member.saved_step is not None)
                if host == self._own.host:
                    self.saved_work.state_directory = member.directory
                    if self._key_file is not None:
                        state.link_key_file(Path(member.directory), self._key_file)
        self.on_change()
        return None


def _for_version(job: StoredJob, version: str) -> StoredJob:
    """Return `job`, changed to expect this version of heturun from its hosts, whichever version it last ran under."""
    if job.reference is None or job.version == version:
        return job
    identity = {**json.loads(job.reference["identity"]), "version": version}
    return replace(job, reference={**job.reference, "identity": json.dumps(identity)}, version="")


def _outranking(attempt: int) -> int:
    return attempt + ADOPTION_STEP + secrets.randbelow(ADOPTION_STEP)
