"""Fuzzers that check the invariants of random simulated jobs."""
