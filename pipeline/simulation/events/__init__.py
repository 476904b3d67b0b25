"""The discrete-event simulator: a virtual clock, and virtual networks, workers and servers.

The coordinator, the executor and the replicas are the real ones; sockets and arithmetic are simulated. Shared memory,
the copying of buffers, and updates while the servers' replies are still arriving are not simulated.
"""
