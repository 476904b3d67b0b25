"""Shared building blocks without torch: actions, options, configs, registries, file I/O, topologies and traces."""
