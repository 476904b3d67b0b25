# Python's garbage collector pauses every process periodically, each at a different time.
- collect: {every: 75, seconds: 0.15-0.3}
