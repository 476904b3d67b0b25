"""The parameter-server process, and how workers find, monitor and restore servers.

Servers are passive: no request waits for another worker, and the coordinator enforces the bounds on staleness.
"""
