"""Tensor operations and CPU kernels that the compressors share."""
