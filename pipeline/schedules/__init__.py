"""Pipeline schedules: what each worker does, in order."""
