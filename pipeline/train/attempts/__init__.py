"""What `--replan` adds to the start of a run: the attempt's settings, the job's identity and the report to the planner.

The parts that know nothing of a run's plan are in `pipeline.replan`.
"""
