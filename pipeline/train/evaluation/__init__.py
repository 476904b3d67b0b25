"""Validation and metrics, and what follows them: the best weights, early stopping and callbacks."""
