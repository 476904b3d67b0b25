"""Optimisers, their per-parameter state, and loss scaling."""
