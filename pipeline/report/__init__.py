"""A run's logs, metrics, summary and plots."""
