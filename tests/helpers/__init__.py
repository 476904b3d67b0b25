"""Libraries that several test files import: harnesses, emulated hosts, and tiny models and data."""
