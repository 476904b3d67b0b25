"""Pipeline schedules as data: the sequence of actions that each worker runs.

The V placement puts both ends of the model on worker 0, because tied embeddings are far larger than a stage's
activations. So the last stage is not always on the last worker. `PipelineSpec` is the only mapping from stages to
workers.
"""
