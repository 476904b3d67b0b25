"""What start-up chooses where the user has not: the schedule, micro-batches, partition and SGD defaults."""
