"""Configs that belong to no single package: training length, data, placement, optimiser, checkpoints, logging.

The others are beside the code that they configure, in `config.py` of `models`, `schedules`, `sync` and `hetero`.
`pipeline.settings.Settings` inherits from all of them.
"""
