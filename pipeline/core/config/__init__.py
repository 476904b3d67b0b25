"""Configs that belong to no single package: training length, data, placement, optimiser, checkpoints, logging.

The other configs are next to the code that they configure, in `config.py` of `models`, `schedules`, `sync`, `hetero`.
`pipeline.settings.Settings` inherits from all of them.
"""
