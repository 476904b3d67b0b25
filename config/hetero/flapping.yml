# A flapping link that is healthy 95 % of the time.
- flap: {bandwidth: 10Gbit, every: 700, probability: 1, lasts: 10-60, factor: 4-10}
