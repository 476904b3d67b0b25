"""Synchronisers that push to and pull from parameter servers, and their client."""
