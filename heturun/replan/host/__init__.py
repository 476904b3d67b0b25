"""The service that runs on every host of a job under --replan.

The service has its own command, directory and environment, and builds an agent's start message from a checked
`Assignment`. So a host that was reached by ssh and a host that has joined by itself work in the same way.

The service connects only to members, and to launchers or joining hosts that have proved that they have the key. With
--relay, or on one host without --listen, it listens on the loopback interface only.
"""
