"""One worker's part of the model: its blocks, weight versions and optimiser, and the executor that runs programs."""
