"""Static all-reduce through shared memory, for the replicas of a stage that compute on the CPUs of one host."""
