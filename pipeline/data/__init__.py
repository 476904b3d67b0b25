"""Samplers, the step schedule and the data loader: which samples a pipeline reads, when, and how they are fetched."""
