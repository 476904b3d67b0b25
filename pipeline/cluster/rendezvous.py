"""Rendezvous of a job's processes: connect to rank 0's key-value store.

    rank 0        binds a free port on its address ──► publishes it through heturun or MPI
    other ranks                                    ◄── connect to it

Under torchrun and srun the address is fixed in advance. Store values are signed
(`pipeline.cluster.secure.authenticated_store`) with HETURUN_KEY, which heturun sets; under plain mpirun, rank 0
generates a key and distributes it through MPI.
"""

import errno
import ipaddress
import json
import os
import secrets
import socket
import tempfile
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple, Protocol

from torch.distributed import PrefixStore, Store, TCPStore  # type: ignore[attr-defined]

from pipeline.cluster.interfaces import LOCAL_ADDRESS, Networks, choose_address, common_address, networks, set_interface
from pipeline.cluster.progress import StoreValues
from pipeline.cluster.rank_info import RankInfo, import_mpi
from pipeline.cluster.relay import client as relay
from pipeline.cluster.secure.authenticated_store import authenticated, job_key
from pipeline.cluster.secure.channel import join_address, split_address
from pipeline.core.clock_offset import HostClock
from pipeline.core.error_report import ErrorReport
from pipeline.core.io.safe_parse import parse_json
from pipeline.core.progress import BOARD, ProgressDeadline, SharedValues
from pipeline.core.startup import listen_to_progress
from pipeline.errors import PeerLost, UntrustedMessage, UserError

STORE_KEY = "store"
_EXCHANGE_BYTES = 4096  # size of each rank's buffer in `exchange`
_PAUSE_S = 1e-3  # pause between two polls of an MPI request
_PROBE_S = 1.0  # timeout of the connection that tests whether the store is listening
_EARLY_TIMEOUT_S = 10.0  # timeout of the early connection to the store, which only reports start-up progress
# (MASTER_ADDR, MASTER_PORT) -> a store that is already being served, and that the next rendezvous will use
_served: dict[tuple[str, int], Store] = {}


_STDERR = 2
_redirected = threading.Lock()


class LauncherConnection(Protocol):
    """The interface of `pipeline.cluster.launcher_client.LauncherClient` that training code uses."""

    def publish(self, key: str, value: str) -> None: ...
    def lookup(self, key: str, *, timeout_s: float) -> str: ...
    def peek(self, keys: Sequence[str]) -> list[str]: ...
    def progress(self, done: int, total: int, text: str) -> None: ...
    def failed(
        self, message: str, *, secondary: bool, status: int | None = None, error: ErrorReport | None = None
    ) -> None: ...
    def elastic(self, min_replicas: int) -> None: ...
    def host_clock(self) -> HostClock: ...
    def add_status_provider(self, provider: Callable[[], dict[str, Any]]) -> None: ...
    def overdue(self) -> None: ...


class Rendezvous(NamedTuple):
    """The result of the rendezvous. Keep a reference while the store is in use: C++ holds none to Python objects.

    Attributes:
        address: the address at which other ranks reach this process.
        key: the job's key; if it is None, the store is unauthenticated.
    """

    store: Store
    address: str
    key: bytes | None
    unsigned: Store  # the same store, without authentication


def open_store(
    me: RankInfo, control: LauncherConnection | None, *, timeout_s: float, rank_zero: str, run: str = ""
) -> Rendezvous:
    """Connect to the job's store (rank 0 serves it) and set the interface variables for Gloo and NCCL.

    Args:
        run: a suffix for the published key, so that a second run in the same processes does not read an old address.

    Raises:
        PeerLost: rank 0, which `rank_zero` describes, did not appear in time.
        UserError: an address, a port or the key is unusable.
    """
    if control is not None and me.store_address is None:
        return _open_store(me, control, timeout_s=timeout_s, rank_zero=rank_zero, run=run)
    with BOARD.opening:
        rendezvous = _open_store(me, control, timeout_s=timeout_s, rank_zero=rank_zero, run=run)
        BOARD.values = StoreValues(rendezvous.store)
    return rendezvous


def _open_store(
    me: RankInfo, control: LauncherConnection | None, *, timeout_s: float, rank_zero: str, run: str
) -> Rendezvous:
    here = networks()
    key = job_key(os.environ)
    if me.store_address is not None:
        address = choose_address(os.environ, here, one_host=me.one_host, towards=me.store_address[0])
        set_interface(os.environ, address, here)
        store = _static_store(me, me.store_address, address, here, timeout_s=timeout_s, rank_zero=rank_zero)
    elif control is not None:
        address = choose_address(os.environ, here, one_host=me.one_host, towards=None)
        set_interface(os.environ, address, here)
        store = _published_store(
            control, STORE_KEY + run, address, serves=me.rank == 0, timeout_s=timeout_s, who=rank_zero
        )
    else:
        store, address, key = _mpi_store(me, here, key, timeout_s=timeout_s, rank_zero=rank_zero)
    return Rendezvous(authenticated(store, key), address, key, store)


def keep_serving(me: RankInfo, rendezvous: Rendezvous) -> None:
    """Keep the store at MASTER_PORT open for this process's next run.

    Other ranks may connect for their next run before rank 0 has ended the present one.
    """
    if me.store_address is not None and me.rank == 0 and not me.external_store:
        _served[me.store_address] = rendezvous.unsigned


def adopt_store(me: RankInfo, store: Store) -> None:
    """Reuse the store of a process group that is about to be destroyed, if rank 0 serves it at MASTER_PORT.

    Faster ranks may have connected to it already, and would lose their connection to a store that is replaced.
    """
    if me.store_address is None or me.rank != 0 or me.external_store:
        return
    while isinstance(store, PrefixStore):
        store = store.underlying_store
    if isinstance(store, TCPStore) and store.port == me.store_address[1]:
        with BOARD.opening:
            _served.setdefault(me.store_address, store)


def share_progress(me: RankInfo, control: LauncherConnection | None) -> None:
    """Let the other ranks see this process's start-up phases from now on, also before the rendezvous."""
    BOARD.rank = me.rank
    BOARD.size = me.size
    BOARD.reach = partial(open_early, me)
    if isinstance(control, SharedValues):
        BOARD.values = control
    listen_to_progress(BOARD.post if me.size > 1 or me.threads else lambda phase: None)


def stop_sharing_progress() -> None:
    """Drop the progress board's reference to the job's store, so that rank 0's port becomes free."""
    with BOARD.opening:
        BOARD.reach = lambda: None
        if isinstance(BOARD.values, StoreValues):
            BOARD.values = None


def open_early(me: RankInfo) -> StoreValues | None:
    """Open the store at MASTER_ADDR:MASTER_PORT before the rendezvous, to share start-up progress.

    Rank 0 serves the store. The result is None if the job has no fixed address, or if the store is not listening yet.
    """
    if (place := me.store_address) is None:
        return None
    here = networks()
    key = job_key(os.environ)
    if me.rank == 0 and not me.external_store:
        address = choose_address(os.environ, here, one_host=me.one_host, towards=None)
        store = _static_store(me, place, address, here, timeout_s=_EARLY_TIMEOUT_S, rank_zero="rank 0")
        _served[place] = store
    else:
        try:
            socket.create_connection(place, _PROBE_S).close()  # torch would retry, and log every failure
        except OSError:
            return None
        store = _connect(place, timeout_s=_EARLY_TIMEOUT_S, rank_zero="rank 0")
    return StoreValues(authenticated(store, key))


def read_value(store: Store, name: str) -> Any:
    """Return the JSON value stored under `name`.

    Raises:
        UntrustedMessage: the value is not JSON or is not signed with the job's key.
    """
    try:
        return parse_json(store.get(name))
    except ValueError as error:
        raise UntrustedMessage(f"the store's value for {name!r} was not written by this job: {error}") from None


def _static_store(
    me: RankInfo, place: tuple[str, int], address: str, here: Networks, *, timeout_s: float, rank_zero: str
) -> Store:
    """Serve or connect to the store at MASTER_ADDR:MASTER_PORT, which belongs to rank 0 or to torchrun."""
    if me.rank or me.external_store:
        return _connect(place, timeout_s=timeout_s, rank_zero=rank_zero)
    if (store := _served.pop(place, None)) is not None:
        store.set_timeout(timedelta(seconds=timeout_s))
        return store
    host = listening_address(place[0], address, here, one_host=me.one_host)
    return serve_store(host, timeout_s, port=place[1])[0]


def listening_address(agreed: str, address: str, here: Networks, *, one_host: bool) -> str:
    """Return the single local address on which rank 0 listens: the one that other ranks reach as MASTER_ADDR.

    Args:
        agreed: MASTER_ADDR. It may resolve locally to the loopback (Debian's 127.0.1.1), or belong to a proxy.
        address: this process's advertised address, which is used if `agreed` gives no suitable local address.
    """
    resolved: list[str] = []
    with suppress(OSError):  # the name may still resolve on the other hosts
        resolved = [str(entry[4][0]) for entry in socket.getaddrinfo(agreed, None, type=socket.SOCK_STREAM)]
    loopback = {candidate: ipaddress.ip_address(candidate.partition("%")[0]).is_loopback for candidate in resolved}
    mine = [candidate for candidate in resolved if loopback[candidate] or here.owner(candidate) is not None]
    for candidate in mine:
        if loopback[candidate] == one_host:
            return candidate
    return mine[0] if one_host and mine else address


def _published_store(
    control: LauncherConnection, name: str, address: str, *, serves: bool, timeout_s: float, who: str
) -> Store:
    """Serve or connect to a store whose address is published through the launcher.

    Args:
        who: the process that serves the store, as error messages name it.
    """
    try:
        if serves:
            store, place = serve_store(address, timeout_s)
            lease = relay.expose(join_address(*place))
            control.publish(name, lease.address)
        else:
            lease = relay.stand_in(_lookup(control, name, ProgressDeadline(timeout_s)))
            store = _connect(split_address(lease.address), timeout_s=timeout_s, rank_zero=who)
    except ConnectionError as error:
        raise PeerLost(f"the launcher disconnected: {error}") from error
    except TimeoutError as error:
        raise PeerLost(f"waited {timeout_s:g} s for {who} to publish its address") from error
    weakref.finalize(store, lease.close)  # the lease lives as long as the store, since a clone reconnects
    return store


def _lookup(control: LauncherConnection, name: str, deadline: ProgressDeadline) -> str:
    while True:
        try:
            return control.lookup(name, timeout_s=deadline.poll_s)
        except TimeoutError:
            if deadline.expired():
                raise


def pipeline_store(
    control: LauncherConnection, address: str, here: Networks, *, name: str, serves: bool, timeout_s: float
) -> Store:
    """Return a pipeline's own store, which its first stage serves, and set the interface variables for Gloo and NCCL.

    The caller must keep a reference to the store while it is in use.

    Raises:
        PeerLost: the first stage did not publish its address in time.
    """
    set_interface(os.environ, address, here)
    store = _published_store(
        control,
        f"{STORE_KEY} of {name}",
        address,
        serves=serves,
        timeout_s=timeout_s,
        who=f"the first stage of {name}",
    )
    return authenticated(store, job_key(os.environ))


def _mpi_store(
    me: RankInfo, here: Networks, key: bytes | None, *, timeout_s: float, rank_zero: str
) -> tuple[Store, str, bytes]:
    """Return rank 0's store, this process's address and the job's key, which rank 0 generates if none is set."""
    address = LOCAL_ADDRESS
    if not me.one_host:
        everyone = exchange(list(here.reachable()), timeout_s=timeout_s)
        address = common_address(everyone)
        if me.rank:
            address = choose_address(os.environ, here, one_host=False, towards=address)
    set_interface(os.environ, address, here)
    store = None
    offer = None
    if me.rank == 0:
        store, place = serve_store(address, timeout_s)
        offer = [*place, None if key else secrets.token_hex(32)]
    host, port, generated = exchange(offer, timeout_s=timeout_s)[0]
    if store is None:
        store = _connect((host, port), timeout_s=timeout_s, rank_zero=rank_zero)
    return store, address, bytes.fromhex(generated) if generated else _same_key(key)


def _same_key(key: bytes | None) -> bytes:
    if key is None:
        raise UserError("HETURUN_KEY is set on rank 0 only; set it for every process, as with mpirun -x HETURUN_KEY")
    return key


def serve_store(address: str, timeout_s: float, *, port: int = 0) -> tuple[Store, tuple[str, int]]:
    """Start a TCPStore that listens only on `address`, on `port` or a free one."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    listener = socket.socket(family, socket.SOCK_STREAM)
    try:
        if port:
            # A previous job may have left the port in TIME_WAIT.
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind((address, port))
        listener.listen(1024)
    except OSError as error:
        listener.close()
        if error.errno == errno.EADDRINUSE:
            raise UserError(f"port {port} is in use on this host; set MASTER_PORT to a free one") from error
        raise UserError(f"cannot listen on {address}: {error}; correct `address` in the cluster file") from error
    port = listener.getsockname()[1]
    with _without_dns_warning():
        store = TCPStore(
            address,
            port,
            is_master=True,
            timeout=timedelta(seconds=timeout_s),
            wait_for_workers=False,
            multi_tenant=True,  # a script's own init_process_group may then use the same port
            master_listen_fd=listener.detach(),
        )
    return store, (address, port)


def _without_dns_warning() -> AbstractContextManager[None]:
    """Hide c10d's warning about an address without reverse DNS, unless TORCH_CPP_LOG_LEVEL decides what is shown.

    torch reads that variable when it is imported, which is before this package can set it.
    """
    if "TORCH_CPP_LOG_LEVEL" in os.environ:
        return nullcontext()
    return without_stderr_lines(b"The hostname of the client socket cannot be retrieved")


def _connect(place: tuple[str, int], *, timeout_s: float, rank_zero: str) -> Store:
    timeout = timedelta(seconds=timeout_s)
    try:
        with _without_dns_warning():
            return TCPStore(place[0], place[1], is_master=False, timeout=timeout, wait_for_workers=False)
    except RuntimeError as error:
        raise PeerLost(f"cannot reach {rank_zero} at {place[0]}, port {place[1]}; waited {timeout_s:g} s") from error


def exchange(value: Any, *, timeout_s: float) -> list[Any]:
    """All-gather a JSON value over MPI, in rank order; raise `PeerLost` on timeout."""
    mpi = import_mpi()
    world = mpi.COMM_WORLD
    text = json.dumps(value).encode()
    if len(text) > _EXCHANGE_BYTES:
        raise ValueError(f"a value of {len(text)} bytes exceeds the limit of {_EXCHANGE_BYTES} bytes")
    mine = bytearray(text.ljust(_EXCHANGE_BYTES))
    everyone = bytearray(_EXCHANGE_BYTES * world.Get_size())
    request = world.Iallgather([mine, mpi.BYTE], [everyone, mpi.BYTE])
    deadline = time.monotonic() + timeout_s
    while not request.Test():
        if time.monotonic() >= deadline:
            raise PeerLost(f"waited {timeout_s:g} s for the other MPI ranks to start")
        time.sleep(_PAUSE_S)
    pieces = range(0, len(everyone), _EXCHANGE_BYTES)
    return [parse_json(everyone[at : at + _EXCHANGE_BYTES]) for at in pieces]


@contextmanager
def without_stderr_lines(fragment: bytes) -> Iterator[None]:
    """Hold back this process's standard error during the block, then write out the lines that lack `fragment`.

    The descriptor is shared, so of several threads only the first filters.
    """
    if not _redirected.acquire(blocking=False):
        yield
        return
    try:
        with tempfile.TemporaryFile() as captured, open(os.dup(_STDERR), "wb", buffering=0) as original:
            os.dup2(captured.fileno(), _STDERR)
            try:
                yield
            finally:
                os.dup2(original.fileno(), _STDERR)
                captured.seek(0)
                with suppress(OSError):  # nobody reads standard error any more
                    original.write(b"".join(line for line in captured if fragment not in line))
    finally:
        _redirected.release()
