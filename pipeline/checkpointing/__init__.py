"""Checkpoints, initial weights and exports; `manager.py` is the trainer's interface to them."""
