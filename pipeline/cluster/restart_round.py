"""Agree on a fresh key prefix in torchrun's store, which keeps the keys of earlier attempts across restarts.

    rank r   set request/r = nonce ──►            ──► get answer/nonce ──► set confirmed/round/r
    rank 0                       set answer/nonce = round                          ──► waits for all

TORCHELASTIC_RESTART_COUNT cannot serve as the prefix: each agent counts only the failures on its own node. Nonces and
rounds are random, so no stale key is mistaken for a new one, at whichever point an earlier attempt was interrupted.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Sequence
from typing import Any

from pipeline.cluster.progress import ProgressDeadline, wait_for_keys
from pipeline.errors import PeerLost, UntrustedMessage

POLL_S = 0.01


def agree_on_round(store: Any, rank: int, size: int, *, timeout_s: float, name: Callable[[Sequence[int]], str]) -> str:
    """Return a name that all ranks of this attempt share and no earlier attempt had. All ranks call it.

    Args:
        name: describes ranks in errors.

    Raises:
        PeerLost: a rank did not arrive in time.
    """
    if rank == 0:
        return _announce(store, size, timeout_s, name)
    nonce = secrets.token_hex(8)
    try:
        store.set(f"request/{rank}", nonce)
        wait_for_keys(store, [f"answer/{nonce}"], timeout_s)
        agreed: str = store.get(f"answer/{nonce}").decode()
        store.set(f"confirmed/{agreed}/{rank}", "yes")
    except UntrustedMessage:
        raise
    except RuntimeError as error:
        raise PeerLost(f"{name([0])} has not joined after {timeout_s:g} s") from error
    return agreed


def _announce(store: Any, size: int, timeout_s: float, name: Callable[[Sequence[int]], str]) -> str:
    """Answer every rank's newest request until all have confirmed the round."""
    agreed, deadline = secrets.token_hex(8), ProgressDeadline(timeout_s)
    missing, answered = list(range(1, size)), set[str]()
    while missing := [rank for rank in missing if not store.check([f"confirmed/{agreed}/{rank}"])]:
        if deadline.expired():
            raise PeerLost(f"{name(missing)} {'has' if len(missing) == 1 else 'have'} not joined after {timeout_s:g} s")
        nonces = {store.get(f"request/{rank}").decode() for rank in missing if store.check([f"request/{rank}"])}
        for nonce in nonces - answered:
            store.set(f"answer/{nonce}", agreed)
        answered |= nonces
        time.sleep(POLL_S)
    return agreed
