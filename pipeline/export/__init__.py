"""Trained weights as the files that the model's own ecosystem loads: whole, as an adapter, or merged."""
