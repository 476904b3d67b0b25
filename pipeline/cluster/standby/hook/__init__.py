"""A directory for the PYTHONPATH of a fresh worker, whose Python then imports `sitecustomize` before the script."""
