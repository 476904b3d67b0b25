"""Launching a job: cluster files, the process plan, launch backends, supervision and console output."""
