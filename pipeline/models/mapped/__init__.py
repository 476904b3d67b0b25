"""Weights in mapped files: plain tensors with true values, in memory that the kernel can share and reclaim."""
