"""The launcher's part of `--replan`: the job's members, the relaunch loop and the service on each host (`host/`).

The planner and the workers' part are in `pipeline.replan`.
"""
