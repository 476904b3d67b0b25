"""Validation and metrics, and what depends on them: the best weights, early stopping and callbacks."""
