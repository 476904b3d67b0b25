"""Checkpoints, initial weights and exports; `train/saving/checkpoint_manager.py` is the trainer's interface to them."""
