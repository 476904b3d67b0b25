# Two hosts of eight A100s with 40 GiB.
nodes:
  - host: w0
    workers: 8
    chief: true
    servers: 1
    gpus:
      - {name: A100, memory_gb: 42.9, speed: 1}
      - {name: A100, memory_gb: 42.9, speed: 1}
      - {name: A100, memory_gb: 42.9, speed: 1}
      - {name: A100, memory_gb: 42.9, speed: 1}
      - {name: A100, memory_gb: 42.9, speed: 1}
      - {name: A100, memory_gb: 42.9, speed: 1}
      - {name: A100, memory_gb: 42.9, speed: 1}
      - {name: A100, memory_gb: 42.9, speed: 1}
  - host: w1
    workers: 8
    servers: 1
    gpus:
      - {name: A100, memory_gb: 42.9, speed: 1}
      - {name: A100, memory_gb: 42.9, speed: 1}
      - {name: A100, memory_gb: 42.9, speed: 1}
      - {name: A100, memory_gb: 42.9, speed: 1}
      - {name: A100, memory_gb: 42.9, speed: 1}
      - {name: A100, memory_gb: 42.9, speed: 1}
      - {name: A100, memory_gb: 42.9, speed: 1}
      - {name: A100, memory_gb: 42.9, speed: 1}
