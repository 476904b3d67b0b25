# Four hosts of 8 GPUs, for `heturun simulate` and `heturun compare --simulate` with a profile from config/profiles/.
nodes:
  - {host: w0, workers: 8, gpus: 8, servers: 1, chief: true}
  - {host: w1, workers: 8, gpus: 8, servers: 1}
  - {host: w2, workers: 8, gpus: 8}
  - {host: w3, workers: 8, gpus: 8}
