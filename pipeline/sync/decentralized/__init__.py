"""Gossip synchronisers, in which each replica communicates only with its neighbours in a graph."""
