# Another tenant loads host w1 for a minute, starting 30 s into training.
- window: {host: w1, factor: 3, start: 30, stop: 90}
