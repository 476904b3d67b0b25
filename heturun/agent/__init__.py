"""The agent: the process that the launcher starts on each host to run and supervise the workers there."""
