"""Synchronisation between the replicas of a stage: gradient reduction, weight mixing and elastic membership."""
