"""Fuzzers that check the invariants of random simulated jobs, and the faults and checks of such jobs."""
