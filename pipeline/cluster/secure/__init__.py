"""Connections that are authenticated with the job's key and encrypted, and the authenticated store.

A connection begins with a Noise handshake (`noise.py`). TLS would not serve, since Python's TLS sockets cannot be read
and written by different threads, nor be half closed. A client without the key receives only a greeting, which says
nothing about the job.

    after the handshake     cipher               a changed, replayed or reordered message
    control, snapshots      ChaCha20-Poly1305    ends the connection
    replicas' tensors       AES-256-GCM          is never used; the round fails as if the sender were lost

Messages may exceed Noise's limit of 64 KiB. The coordinator's messages use CurveZMQ instead.
"""
