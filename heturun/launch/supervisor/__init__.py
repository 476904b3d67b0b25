"""Supervision of a running job: control server, failure diagnosis, elastic restarts and status."""
