"""Checkpoints, initial weights and exports; `train/checkpoint_manager.py` is the trainer's interface to them."""
