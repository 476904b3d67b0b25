"""The coordinator's state machine: no socket, thread or clock."""
