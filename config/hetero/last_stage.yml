# The last stage also computes the loss and is overloaded, as found in 39 % of the jobs of a large cluster.
- slow: {stage: last, factor: 1.55}
- lengths: {spread: 0.03}
