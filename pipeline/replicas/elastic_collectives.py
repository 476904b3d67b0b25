"""Collectives of an elastic job, in which a pipeline depends only on its own stages.

                 stage 0   stage 1   stage 2
    pipeline 0      0         1         2      within a row: MPI, or torch.distributed over this row alone
    pipeline 1      3         4         5      within a column: peer-to-peer TCP; job-wide: the coordinator

Metrics and reports go through the coordinator, which knows the live pipelines, so no rank waits for a lost pipeline.
"""

from __future__ import annotations

import hashlib
import json
import os
import secrets
import threading
from collections.abc import Callable, Collection, Mapping
from concurrent.futures import Future
from contextlib import nullcontext, suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial
from itertools import zip_longest
from typing import TYPE_CHECKING, Any

from pipeline.cluster.json_collectives import broadcast_value, from_envelope, to_envelope
from pipeline.cluster.launcher_client import COORDINATOR_SILENT, NO_SUCCESSOR, successor_key
from pipeline.cluster.progress import naming_stalled_phases
from pipeline.cluster.relay.client import is_relayed
from pipeline.cluster.rendezvous import read_value
from pipeline.cluster.secure.channel import OUTAGE_S
from pipeline.cluster.world import World
from pipeline.coordination.rpc.client import Client
from pipeline.coordination.rpc.errors import Welcome
from pipeline.coordination.rpc.messages import FRAME_BYTES, JobRules
from pipeline.core.agreement import decode_record, encode_record, fold_records
from pipeline.core.deadlines import DEADLINES
from pipeline.core.device_thread import DeviceThread
from pipeline.core.log import STDOUT, get_logger
from pipeline.core.peers import server
from pipeline.core.progress import ProgressDeadline
from pipeline.core.sections import Sections
from pipeline.core.server_ring import check_server_replicas
from pipeline.errors import Fenced, PeerLost, UntrustedMessage
from pipeline.replicas.collectives import Problem, Sums
from pipeline.replicas.elastic_group import ElasticGroup, Endpoint
from pipeline.replicas.nccl.carrier import NcclCarrier
from pipeline.replicas.nccl.pair import TorchPair, nccl_backend
from pipeline.replicas.p2p.tcp import TcpCommunicator
from pipeline.replicas.parameter_server import sharding
from pipeline.replicas.parameter_server.discovery import find_servers, lookup_server
from pipeline.replicas.parameter_server.health_check import watch
from pipeline.replicas.parameter_server.recovery import ServerRecovery
from pipeline.replicas.parameter_server.shared_slots import LocalServers
from pipeline.replicas.shm.carrier import SharedMemoryCarrier
from pipeline.replicas.sync_driver import DEFERRED_ERRORS
from pipeline.report.event_log import EventLog
from pipeline.report.training_log import AsynchronousExchange, MetricsExchange
from pipeline.sync import make_synchroniser
from pipeline.sync.protocol import is_in_lockstep
from pipeline.sync.registry import GOSSIPING
from pipeline.transport import device_waiter
from pipeline.transport.gloo_wait import GlooWait
from pipeline.transport.shared_memory import log_fallback

if TYPE_CHECKING:
    from pipeline.settings import Settings

logger = get_logger(__name__)

MESSAGE_BYTES = FRAME_BYTES - (16 << 10)  # limit of a value, leaving space for the message's header
RECEIVED_BYTES = 32 << 20  # limit of all workers' values, which the coordinator forwards as one message
NEWEST = ("spans",)  # lists that keep their end when too long; others are downsampled evenly


FOR_EVER_S = 1e9  # a job may never need a successor coordinator; the client's own deadlines bound each wait
THREADS_HEARTBEAT_S = 60.0  # threads are never lost one by one, but all fall silent while one holds the GIL


SHORT = 16  # lists are never cut below this length, since rows and pairs are lists too

_encode = json.JSONEncoder(separators=(",", ":")).encode


def share_bytes(workers: int) -> int:
    """Return the size limit of each worker's value in a gather over `workers` workers."""
    return min(MESSAGE_BYTES, RECEIVED_BYTES // workers)


MAX_WRITERS = 3  # pipelines that may write checkpoints: the lowest writes, the others stand by


def _has_fixed_shares(settings: Settings) -> bool:
    return settings.synchroniser in GOSSIPING or settings.partition_data != "random" or settings.unequal_batches


def skips_lost_shares(settings: Settings) -> bool:
    """Return whether the batches of a lost pipeline are skipped, rather than trained by the others."""
    return _has_fixed_shares(settings) and make_synchroniser(settings).equal_batches


def make_job_rules(
    settings: Settings, hosts: tuple[tuple[str, ...], ...], *, servers: int, depths: tuple[int, ...] = ()
) -> JobRules:
    """Describe a job to the coordinator, given the number of servers started; `hosts` and `depths` as in `JobRules`."""
    sync = make_synchroniser(settings)
    servers = max(1, servers) if sync.uses_servers else 0
    if servers:
        check_server_replicas(settings.server_replicas, servers)
    return JobRules(
        stages=len(hosts),
        pipelines=len(hosts[0]),
        policy="partial" if sync.partners == "none" else sync.partners,  # then only ends of segments form groups
        max_group=settings.max_group,
        connect_within=settings.connect_within,
        wait=settings.wait,
        seed=settings.seed,
        even=sync.equal_batches,
        fixed=_has_fixed_shares(settings),
        team=settings.team,
        min_replicas=settings.min_replicas,
        heartbeat_timeout_s=settings.heartbeat_timeout,
        hosts=hosts,
        servers=servers,
        server_replicas=settings.server_replicas if servers else 1,
        depths=depths if len(set(depths)) > 1 else (),
        lockstep=settings.accumulate if is_in_lockstep(sync) else 0,
    )


def _why_no_nccl(world: World) -> str:
    """Return why this worker cannot use NCCL with its replicas, or ""."""
    if is_relayed() and not world.identity.one_host:
        return "--relay does not carry NCCL between hosts"
    if world.uses_nccl:
        return ""
    if world.device.type != "cuda":
        return f"pipeline {world.pipeline} computes on CPUs"
    if world.identity.threads:
        return "the workers are threads of one process"
    if world.mixes_vendors:
        return f"pipeline {world.pipeline} has both NVIDIA and AMD GPUs"
    if world.shares_gpu:
        return f"not every worker of pipeline {world.pipeline} has its own GPU"
    return f"the PyTorch of pipeline {world.pipeline} was built without NCCL"


class ElasticCollectives:
    """`Collectives` through the coordinator; also owns the connections to the other replicas.

    Attributes (after `connect`):
        elastic_group: this worker's view of the live workers.
        welcome: the coordinator's reply when this worker joined.
    """

    elastic_group: ElasticGroup
    is_elastic = True

    def __init__(self, world: World, settings: Settings) -> None:
        self.world = world
        self.settings = settings
        self.job = ""
        self.joined_late = False
        self.welcome = Welcome(generation=0, late=False, segment=0, k=0)
        self._leader = 0  # the lowest rank at the start of the job; known after connect()
        self._joined = False
        self._closing = threading.Event()
        self._nccl: dict[int | None, NcclCarrier] = {}  # section number -> its NCCL carrier
        self._server_hosts: list[str] = []
        self._progress = ProgressDeadline(world.timeout_s)

    # --- joining

    @naming_stalled_phases()
    def connect(self) -> None:
        if self._joined:
            return
        self._joined = True
        world = self.world
        world.connect(everybody=False)
        address, key = self._find_coordinator()
        place = address if world.control is None else ""  # heturun makes a key per job, and may move the coordinator
        self.job = hashlib.sha256(b"the job of " + place.encode() + key).hexdigest()[:16]
        event_log = EventLog.of(pipeline=world.pipeline, stage=world.stage, incarnation=world.incarnation)
        self._make_p2p = partial(
            TcpCommunicator,
            world.pipeline,
            key,
            address=world.address,
            timeout_s=world.timeout_s,
            encrypt=self.settings.encrypts,
            pin_memory=world.device.type == "cuda",
            parallel_sends=world.device.type == "cuda",
            waiter=device_waiter(world),
            slow_link=world.replica_link,
        )
        p2p = self._make_p2p()
        self.elastic_group = ElasticGroup(
            p2p, stage=world.stage, pipeline=world.pipeline, stages=world.num_stages, event_log=event_log
        )
        client = Client(
            address,
            key,
            self._rules(),
            stage=world.stage,
            pipeline=world.pipeline,
            incarnation=world.incarnation,
            mesh_address=p2p.address,
            timeout_s=world.timeout_s,
            on_lost=self.elastic_group.on_lost,
            on_joined=self.elastic_group.on_joined,
            on_server=self.elastic_group.on_server,
            # the launcher waits this long too
            max_silence_s=max(OUTAGE_S, int(os.environ.get("HETURUN_LOST_AFTER", 0))),
            on_silent=None if world.control is None else partial(report_silence, world.control.publish),
            progressed=self._progress.renew,
        )
        self._client = client
        self.elastic_group.client = client
        if world.control is not None:
            following = (world.control.lookup, client)
            DeviceThread(target=follow_successors, args=following, name="failover").start()
        p2p.on_broken = client.suspect
        client.on_failure = self.elastic_group.break_rounds
        client.report_rounds(self.elastic_group.current_round)
        event_log.note("hello")
        self.welcome = client.hello()
        event_log.note("welcome", late=self.welcome.late)
        self.joined_late = self.welcome.late
        if world.placement.is_rectangle:  # else the replicas of a section are not known yet
            self._locate_replicas()
        if make_synchroniser(self.settings).uses_servers:
            self._find_servers(key)
        self._leader = world.rank_of(min(client.live, default=0), 0)  # pipeline 0 may have been lost before
        self.elastic_group.update_peers()
        if self.elastic_group.copies > 1:
            self._watch_servers()
        if world.control is not None:
            world.control.elastic(self.settings.min_replicas)

    def hold(self, sections: Sections) -> None:
        """Open an endpoint for each of this worker's sections, in a job whose pipelines are unequal."""
        self.elastic_group.hold(sections, self._make_p2p)
        self._locate_replicas()
        self._share_out_servers()

    def _locate_replicas(self) -> None:
        for endpoint in self.elastic_group.endpoints:
            endpoint.p2p.set_hosts(self._hosts_of(endpoint), team=self.settings.team)

    @property
    def is_leader(self) -> bool:
        return self.world.rank == self._leader

    def _rules(self) -> JobRules:
        world = self.world
        rows = [[world.replica_host(rank) for rank in world.placement.ranks_of(p)] for p in range(world.num_pipelines)]
        by_stage = tuple(zip_longest(*rows, fillvalue=""))
        rules = make_job_rules(
            self.settings, by_stage, servers=len(world.identity.servers), depths=world.placement.depths
        )
        if world.identity.threads:
            rules = replace(rules, heartbeat_timeout_s=max(rules.heartbeat_timeout_s, THREADS_HEARTBEAT_S))
        return rules

    def _find_servers(self, key: bytes) -> None:
        servers, self._server = find_servers(self.world, key)
        self._server_hosts = [host for host, _ in servers]
        self.elastic_group.copies = self.settings.server_replicas
        self.elastic_group.servers = {server(number): address for number, (_, address) in enumerate(servers)}
        if self.world.placement.is_rectangle:  # else the replicas of a section are not known yet
            self._share_out_servers()

    def _share_out_servers(self) -> None:
        """Decide which part of each section each parameter server holds, and which servers share this host's memory."""
        world = self.world
        kind = self.settings.server_balance
        group = self.elastic_group
        servers = self._server_hosts
        if not servers:
            return
        local = [server(number) for number, host in enumerate(servers) if host == world.host]
        if world.replica_link is not None:  # the servers are at the other end of the emulated link
            local = []
        workers = [place.host for place in world.places]
        for endpoint in group.endpoints:
            hosts = [workers[rank] for rank in self._ranks_of(endpoint)]
            shares = sharding.shares(kind, servers=servers, stage=hosts, workers=workers)
            name = "section" if group.sections else "stage"
            number = endpoint.section if group.sections else world.stage
            if shares is None and world.pipeline == 0 and (kind == "local" or number == 0):
                what = f"{name} {number}" if kind == "local" else f"every {name}"
                logger.warning(
                    f"--server-balance {kind} needs {sharding.REQUIREMENTS[kind]}; this job does not meet that "
                    f"requirement, so all servers store equal shards of {what}",
                    extra=STDOUT,
                )
            endpoint.shares = shares or sharding.even(len(servers))
            if local and not self.settings.no_shared_memory:
                endpoint.local_servers = LocalServers(endpoint.p2p, local, report=self._report_no_shared_memory)

    def _hosts_of(self, endpoint: Endpoint) -> list[str]:
        """Return the host of an endpoint's section in each pipeline, as the replicas see it."""
        return [self.world.replica_host(rank) for rank in self._ranks_of(endpoint)]

    def _ranks_of(self, endpoint: Endpoint) -> list[int]:
        """Return the rank that holds an endpoint's section in each pipeline."""
        world = self.world
        number = endpoint.section
        stages = [world.stage] * world.num_pipelines if number is None else self.elastic_group.sections[number].workers
        return [world.rank_of(pipeline, stage) for pipeline, stage in enumerate(stages)]

    def _watch_servers(self) -> None:
        """Start a health check of each replicated server, to detect its loss and its return."""
        world = self.world
        limit_s = self.settings.heartbeat_timeout
        recovery = ServerRecovery(
            self.elastic_group, lambda number: lookup_server(world, world.identity.servers[number][0])
        )
        self.elastic_group.restore_servers = recovery.fill
        for number in range(len(self.elastic_group.servers)):
            values = (self.elastic_group.p2p, recovery, number)
            more = {"limit_s": limit_s, "pause": self._closing.wait}
            DeviceThread(target=watch, args=values, kwargs=more, name=f"watch-{number}").start()

    def _find_coordinator(self) -> tuple[str, bytes]:
        """Return the coordinator's address and the job's key. The launcher starts the coordinator, or else rank 0 does.

        The key goes through the store only if none was given (`pipeline.cluster.secure.authenticated_store.job_key`).
        """
        world = self.world
        if world.control is not None:
            timeout_s = max(world.timeout_s, DEADLINES.coordinator_start_s)  # its process may only now be starting
            try:
                address = world.control.lookup("coordinator", timeout_s=timeout_s)
            except (TimeoutError, ConnectionError) as error:
                raise PeerLost(f"no coordinator: {error}") from error
            return address, bytes.fromhex(os.environ["HETURUN_KEY"])
        if world.rank == 0:
            from pipeline.coordination.server import spawn_coordinator

            key = world.job_key or secrets.token_bytes(32)
            self._coordinator, address = spawn_coordinator(key, world.address)
            world.store.set("coordinator", json.dumps([address, None if world.job_key else key.hex()]))
        world.store.wait(["coordinator"], timedelta(seconds=world.timeout_s))
        stored = read_value(world.store, "coordinator")
        try:
            address, text = stored
            return str(address), world.job_key or bytes.fromhex(text)
        except TypeError, ValueError:
            raise UntrustedMessage(
                f"the rendezvous store contains an invalid coordinator entry: {stored!r:.60}"
            ) from None

    def nccl_carrier(self, endpoint: Endpoint) -> NcclCarrier:
        """Return the carrier of `--replica-transport nccl`; a worker without NCCL needs it to tell its peers so."""
        world = self.world
        if endpoint.section not in self._nccl:
            self._nccl[endpoint.section] = NcclCarrier(
                endpoint.p2p,
                world.device,
                lambda rank: TorchPair(nccl_backend, rank, world.device, world.timeout_s),
                report=self.report_tcp_fallback,
                unusable=_why_no_nccl(world),
            )
        return self._nccl[endpoint.section]

    def report_tcp_fallback(self, reason: str) -> None:
        """Log one warning for the whole job, with the reason of the first worker that falls back."""
        if self._is_first_to_report("tcp fallback"):
            logger.warning(f"--replica-transport nccl: falling back to TCP, because {reason}", extra=STDOUT)

    def shared_memory_carrier(self, endpoint: Endpoint, name: str) -> SharedMemoryCarrier | None:
        """Return a new carrier for the rounds of one thread; None if no other replica may share this one's memory."""
        world = self.world
        hosts = self._hosts_of(endpoint)
        local = {pipeline for pipeline, host in enumerate(hosts) if host == hosts[world.pipeline]} - {world.pipeline}
        if self.settings.no_shared_memory or not local:
            return None
        carrier = SharedMemoryCarrier(endpoint.p2p, name, local, report=self._report_no_shared_memory)
        endpoint.carriers.append(carrier)
        return carrier

    def _report_no_shared_memory(self, reason: str) -> None:
        if self._is_first_to_report("shared memory fallback"):
            log_fallback(reason)

    def warn_once(self, what: str, line: str) -> None:
        """Log a warning unless another worker of the job has reported `what`; does not wait for the coordinator."""
        mine = [self.world.rank, self.world.incarnation]

        def warn_if_first(first: Future[Any]) -> None:
            if first.exception() is None and first.result() == mine:
                logger.warning(line, extra=STDOUT)

        with suppress(*DEFERRED_ERRORS):
            self.elastic_group.client.first(what, mine).add_done_callback(warn_if_first)

    def _is_first_to_report(self, what: str) -> bool:
        mine = [self.world.rank, self.world.incarnation]
        with suppress(*DEFERRED_ERRORS):
            return bool(self.elastic_group.client.first(what, mine).result() == mine)
        return False

    # --- checkpoint writers

    def is_lead_pipeline(self) -> bool:
        return not self.joined_late and self.is_logging_rank()

    def is_writer_candidate(self) -> bool:
        return self.world.pipeline in sorted(self.elastic_group.client.live)[:MAX_WRITERS]

    def is_in_contact(self) -> bool:
        return self._client.is_in_contact

    def stop_waiting(self, *, is_late: bool) -> None:
        """After a signal, abandon a silent coordinator: if time is short (`is_late`), or no launcher can replace it."""
        is_silent = not self.is_in_contact() and not self._client.has_ended
        if is_silent and (is_late or not self._client.expects_successor):
            self._client.give_up_coordinator("--grace leaves no time to wait for a replacement")

    def generations(self) -> tuple[int, Mapping[int, int]]:
        return self.elastic_group.client.generation, self.elastic_group.client.generations

    # --- collectives

    def agree_on_run_name(self, proposal: str) -> str:
        """Return the name that was proposed first, so that a later logging rank writes to the same directory."""
        with suppress(Fenced):  # the training loop raises `Fenced` again
            return self.elastic_group.first_proposal("run name", proposal)
        return proposal

    def is_logging_rank(self) -> bool:
        """Return whether this is the lowest live pipeline."""
        return self.world.pipeline == min(self.elastic_group.client.live, default=-1)

    def metrics_channel(self) -> MetricsExchange:
        return AsynchronousExchange(self, self.is_logging_rank)

    def send_to_logger(self, value: Any) -> None:
        """Send a value to the logging rank without waiting."""
        self.elastic_group.client.send_to_logger(value)

    def received_values(self) -> list[Any]:
        """Return the values that were sent to this rank since the last call."""
        return self.elastic_group.client.received_values()

    def agree[Record: tuple[Any, ...]](
        self, record: Record, *, last_stages: bool = False, patient: bool = False, if_cut_off: Record | None = None
    ) -> Record:
        try:
            with naming_stalled_phases() if patient else nullcontext():
                return self.elastic_group.agree(record, scope="stage" if last_stages else "all")
        except DEFERRED_ERRORS:
            if if_cut_off is None:
                raise
            return if_cut_off

    def sum_over_pipelines(self, sums: dict[str, float]) -> dict[str, float]:
        local = Sums(dict(sums))
        return self.agree(local, last_stages=True, if_cut_off=local).by_name

    def sum_over_all(self, sums: dict[str, float]) -> dict[str, float]:
        local = Sums(dict(sums))
        return self.agree(local, if_cut_off=local).by_name

    def sum_to_logging_rank(self, sums: dict[str, float]) -> dict[str, float]:
        """Like `sum_over_pipelines`, for sums with many keys: only the logging rank gets the result, the others {}."""
        message = encode_record(Sums(sums))
        try:
            messages = self.elastic_group.gather("sums to speaker", message, scope="stage", fold="rows to first")
        except DEFERRED_ERRORS:
            return dict(sums)
        if messages is None:
            return {}
        return decode_record(Sums, fold_records(list(messages.values()))).by_name

    def from_last_stage(self, value: Any) -> Any:
        if self.world.num_stages == 1:
            return value
        group = self.world.pipeline_group()
        if group is not None:  # needs no coordinator, which may be gone
            with GlooWait(group, self.world.timeout_s):
                return broadcast_value(value, group, source=self.world.last_worker)
        mine = fit(value, MESSAGE_BYTES) if self.world.is_last_stage else None
        return self.elastic_group.gather("from last", mine, scope="pipeline", fold="given")

    @naming_stalled_phases()
    def broadcast_from_zero(self, value: Any) -> Any:
        """Return the leader's value, or raise its `UserError`; a late joiner gets the value broadcast at start-up."""
        zero: Any = None
        if not self.joined_late:
            zero = self.elastic_group.gather(
                "from zero", to_envelope(value) if self.is_leader else None, scope="all", fold="given"
            )
            if zero is None:
                raise PeerLost(
                    f"rank {self._leader} was lost during start-up, before its broadcast; start the job again"
                )
        return from_envelope(self.elastic_group.first_proposal("from zero", zero), f"rank {self._leader}")

    def gather_to_zero(self, value: Any) -> list[Any] | None:
        """Gather all live ranks' values on the lowest of them; long lists are downsampled to fit a message."""
        mine = fit(value, share_bytes(self.world.size), newest=NEWEST)
        rows: dict[int, Any] | None = self.elastic_group.gather("to zero", mine, scope="all", fold="rows to first")
        return None if rows is None else [rows[rank] for rank in sorted(rows)]

    def reference_value(self, value: Any) -> Any:
        """Return the value that reached the coordinator first, so that no particular rank has to be alive."""
        with suppress(Fenced):  # the training loop raises `Fenced` again
            return self.elastic_group.first_proposal("reference", value)
        return value

    def first_problem(self, value: str | None) -> str | None:
        if not self.joined_late:
            with suppress(Fenced):
                return self.agree(Problem(value), patient=True).text or value
        return value

    @naming_stalled_phases()
    def barrier(self) -> None:
        if not self.joined_late or self.elastic_group.has_begun:
            with suppress(Fenced):  # the training loop raises `Fenced` again
                self.elastic_group.gather("barrier", None, scope="all", fold="nothing")

    def close(self) -> None:
        if not self._joined:
            return
        self._closing.set()
        self._client.bye()
        self._client.close()
        for nccl in self._nccl.values():
            nccl.close()
        for endpoint in self.elastic_group.endpoints:
            endpoint.p2p.close()
            for carrier in endpoint.carriers:
                carrier.close()
        self.world.close()
        self._joined = False


def report_silence(publish: Callable[[str, str], None], number: int) -> None:
    """Ask the launcher to check coordinator `number`."""
    with suppress(ConnectionError):  # `follow_successors` notices that the launcher is gone
        publish(COORDINATOR_SILENT, str(number))


def follow_successors(lookup: Callable[..., str], client: Client) -> None:
    """Point `client` at each new coordinator, until the launcher gives up or is gone. Run it on a daemon thread."""
    number = 0
    try:
        while successor := lookup(successor_key(number), timeout_s=FOR_EVER_S):
            if successor.startswith(NO_SUCCESSOR):
                client.give_up_coordinator(successor.removeprefix(NO_SUCCESSOR))
                return
            text, address = successor.split()
            number = int(text)
            client.replace_coordinator(number, address)
    except ConnectionError:
        client.expect_no_successor()
    else:
        client.give_up_coordinator("heturun could not replace it")


# Fit JSON values into a size limit by downsampling their long lists, all to the same length.
#
#     {"curve": [100,000 points], "lost": [3]}   ──►   {"curve": [512 points, with the first and last], "lost": [3]}
#
# The rule needs no key names, so it also covers fields that are added to a report later.


def fit(values: Any, limit_bytes: int, *, newest: Collection[str] = ()) -> Any:
    """Return `values`, downsampled as far as needed for their JSON text to have at most `limit_bytes`.

    Args:
        newest: keys of the lists that keep their last entries instead of evenly spaced ones.

    Raises:
        ValueError: the values do not fit even with short lists.
    """
    length = min(_longest(values), limit_bytes)
    while (size := len(_encode(values))) > limit_bytes:
        if length <= SHORT:
            raise ValueError(
                f"the values need {size} bytes even with lists truncated to {SHORT} entries; the limit is {limit_bytes}"
            )
        length = max(SHORT, length // 2)
        values = thinned(values, length, newest)
    return values


def thinned(values: Any, length: int, newest: Collection[str] = (), *, end: bool = False) -> Any:
    """Cut every list in `values` to at most `length` evenly spaced entries, including the first and the last.

    >>> thinned({"curve": [0, 1, 2, 3, 4, 5, 6, 7, 8], "spans": [1, 2, 3, 4]}, 3, ["spans"])
    {'curve': [0, 4, 8], 'spans': [2, 3, 4]}
    """
    if isinstance(values, dict):
        return {key: thinned(value, length, newest, end=key in newest) for key, value in values.items()}
    if not isinstance(values, list | tuple):
        return values
    count = len(values)
    if count > length:
        last = max(1, length - 1)
        values = values[-length:] if end else [values[number * (count - 1) // last] for number in range(length)]
    return [thinned(value, length, newest) for value in values]


def _longest(values: Any) -> int:
    """Return the length of the longest list in `values`."""
    if isinstance(values, dict):
        return max(map(_longest, values.values()), default=0)
    if isinstance(values, list | tuple):
        return max(len(values), max(map(_longest, values), default=0))
    return 0
