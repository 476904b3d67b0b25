"""A worker's part in replacing the coordinator under heturun: report its silence, and follow its successors."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from pipeline.cluster.launcher_client import COORDINATOR_SILENT, successor_key
from pipeline.coordination.rpc.client import Client

FOR_EVER_S = 1e9  # a job may never need a successor; the client's own deadlines bound every wait for one


def report_silence(publish: Callable[[str, str], None], number: int) -> None:
    """Ask the launcher to check coordinator `number`."""
    with suppress(ConnectionError):  # `follow_successors` notices that the launcher is gone
        publish(COORDINATOR_SILENT, str(number))


def follow_successors(lookup: Callable[..., str], client: Client) -> None:
    """Point `client` at each new coordinator, until the launcher gives up or is gone. Run it on a daemon thread."""
    number = 0
    try:
        while successor := lookup(successor_key(number), timeout_s=FOR_EVER_S):
            text, address = successor.split()
            number = int(text)
            client.replace_coordinator(number, address)
    except ConnectionError:
        client.expect_no_successor()
    else:
        client.give_up_coordinator("heturun could not replace it")
