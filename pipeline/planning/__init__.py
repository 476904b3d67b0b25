"""The cost model of stages, the automatic partition and micro-batch count, and the search of `heturun plan`."""
