"""Gossip topologies: graphs, by name or from a file, and their mixing matrices."""
