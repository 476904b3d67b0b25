"""This host's GPUs, cores and memory, and the device that a worker computes on."""
