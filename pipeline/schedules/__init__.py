"""Pipeline schedules as data: the sequence of actions that each worker runs."""
