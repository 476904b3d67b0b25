"""Whether a loss may be computed in parts of a batch, and how the parts are weighted."""
