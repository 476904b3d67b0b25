"""Measure a job's blocks and links, and estimate its memory before it starts."""
