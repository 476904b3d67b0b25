"""The service that runs on every host of a job under --replan.

It has its own command, directory and environment, and builds an agent's start message from a checked `Assignment`. So
hosts that were reached by ssh and hosts that have joined are alike.

It dials only members, and launchers or joining hosts that have proved the key. With --relay, or on one host without
--listen, it listens on the loopback interface only.
"""
