"""Emulated devices (--emulate), which sleep instead of computing."""
