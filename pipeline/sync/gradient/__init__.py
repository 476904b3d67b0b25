"""Synchronisers that combine the gradients of all replicas before every update, with or without compression."""
