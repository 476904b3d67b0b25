"""Group formation: which replicas of a stage average together in each round."""
