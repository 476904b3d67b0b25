# Batches of variable-length sequences: one in twenty takes 1.34 times as long as the mean.
- lengths: {spread: 0.19}
