"""--relay: all connections between hosts pass through the launcher's one port, which is all that a host dials.

    worker ── Unix socket ──► gateway ══ open ══► hub ── call, with a ticket ──► gateway ── loopback ──► worker
                              host A           launcher ◄══ answer ════════════  host B

Each stream has an encrypted channel (══) of its own on either side of the hub, so TCP does the flow control.

A broken stream is not resumed, and nothing passes while the launcher is suspended. A host's interface and tunnel are
not used. If a pipeline or an all-reduce spans hosts, even the GPUs of one host use Gloo.
"""
