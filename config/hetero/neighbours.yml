# Noisy neighbours in a cloud: slowdowns that last hours, minutes or seconds.
- spells: {every: 14400, probability: 0.25, lasts: 3600-14400, factor: 2.2-5}
- spells: {every: 600, probability: 0.3, lasts: 60-300, factor: 1.25-2.5}
- spells: {every: 120, probability: 0.5, lasts: 1-5, factor: 1.5-3}
