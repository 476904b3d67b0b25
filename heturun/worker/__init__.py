"""Runs the user's program inside a worker, after `heturun.trainer` or `heturun.preload` has prepared the process."""
