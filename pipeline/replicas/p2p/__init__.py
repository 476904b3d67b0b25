"""Peer-to-peer (p2p) TCP communication between the replicas of a stage, and with parameter servers."""
