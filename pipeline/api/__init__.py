"""The Python API that `heturun` exports: cut a model, and train it."""
