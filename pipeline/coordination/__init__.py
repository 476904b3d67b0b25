"""The coordinator of elastic jobs and its clients."""
