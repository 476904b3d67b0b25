"""The library's part of `--replan`: the planner, an attempt's settings, snapshots and the job's identity.

The launcher's part is in `heturun.replan`. Lower layers also read an attempt's description and the files of snapshots,
so those are in `pipeline.core.attempt`, `pipeline.cluster.snapshots` and `pipeline.checkpointing.frozen_weights`.
"""
