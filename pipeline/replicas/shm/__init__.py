"""Rounds between the elastic replicas of one host, through shared memory."""
