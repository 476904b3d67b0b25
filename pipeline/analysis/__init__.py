"""Offline analysis behind `heturun simulate`, `plan`, `trace` and `tune-consensus`."""
