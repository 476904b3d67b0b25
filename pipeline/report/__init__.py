"""Logs, metrics, and the summary and pictures of a run."""
