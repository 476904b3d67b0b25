"""Checkpoints, initial weights and exports; `train/saving/checkpoint_manager.py` is the worker's interface to them."""
