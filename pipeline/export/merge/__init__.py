"""Export a model with its adapters merged into its weights, holding one layer in memory at a time.

trained.py   the model and the weights of a `Result`                    ─┐
stored.py    a checkpoint or a saved adapter, with `skeletons.py`       ─┴─► export.py ─► layers.py ─► shards.py

peft itself merges each layer, so no adapter's arithmetic is repeated here.
"""
