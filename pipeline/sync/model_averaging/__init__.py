"""Synchronisers that average weights within groups: partial reduce, AD-PSGD and local SGD."""
