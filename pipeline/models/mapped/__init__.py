"""Weights in mapped files: plain tensors with real values, in memory that the kernel can share and reclaim.

The meta device would save the memory too, but a script's edits of the weights would be lost there without an error.
"""
