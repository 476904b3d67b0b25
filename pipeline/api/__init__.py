"""The Python API that `heturun` exports: cut, train, evaluate and export a model, and generate with it."""
