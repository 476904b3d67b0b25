"""How any data set is read: samplers, the step schedule, streams, collation and the loader.

The data sets themselves are in `pipeline.datasets`.
"""
