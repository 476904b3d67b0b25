# Spot instances: a pipeline is preempted after 2.6 hours on average, and is back 3 to 10 minutes later.
#     heturun --max-restarts 99 ... --preduce --hetero spot:scale=60
- away: {stays: 9360, lasts: 180-600}
