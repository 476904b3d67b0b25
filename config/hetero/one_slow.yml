# The last pipeline computes at a fifth of the speed, and every worker has occasional short delays.
- slow: {pipeline: last, factor: 5}
- random:probability=0.01,seconds=0.02
