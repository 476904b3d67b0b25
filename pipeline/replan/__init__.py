"""The library's part of `--replan`: the planner, snapshots, and the fingerprints by which hosts are compared.

The launcher's part is in `heturun.replan`, and the code that needs the plan of a run is in `pipeline.train.attempts`.
Lower layers also read an attempt's description and the files of snapshots, so that code is in `pipeline.core.attempt`,
`pipeline.cluster.snapshots` and `pipeline.checkpointing.frozen_weights`.
"""
