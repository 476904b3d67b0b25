"""One worker's part of the model: blocks, weight versions, backward, and the executor of programs."""
