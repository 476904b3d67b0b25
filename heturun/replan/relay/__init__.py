"""--relay: all connections between hosts pass through the launcher's one port, which is all that a host dials.

    worker ── Unix socket ──► gateway ══ open ══► hub ── call, with a ticket ──► gateway ── loopback ──► worker
                              host A           launcher ◄══ answer ════════════  host B

Each stream has an encrypted channel (══) of its own on either side of the hub, so TCP does the flow control.

A broken stream is not resumed, and nothing passes while the launcher is suspended. A host's interface and tunnel are
not used. If a pipeline or an all-reduce spans hosts, even the GPUs of one host use Gloo.

The relay forwards TCP connections, so Gloo, torch's store and ZeroMQ stay as they are. The called host dials back for
each stream, so there is no multiplexer, and no heartbeat waits behind a snapshot. A relayed socket says nothing about
its peer: hosts are told apart by ids, and a stream has no timeout, but ends with its member or attempt. The hub runs on
threads of the launcher, which owns the port and the member list.

The relay enforces these rules:

- Only members are forwarded. Each gets a random token at admission, which is revoked when it leaves.
- A caller cannot choose an address or a port. It names a member, a service and an attempt, which the called host looks
  up in its own table (`gateway.py`).
- Only the called host can answer. Each call has a random ticket, which works once and expires after `OPEN_S`.
- Gloo never dials another host. Its address in the store is translated after the signature is verified, and any other
  form of address ends the attempt.
- A member's share is bounded by `MAX_STREAMS`, `MAX_PENDING_CALLS` and, for each direction of a stream, `FRAME_BYTES`.
"""
