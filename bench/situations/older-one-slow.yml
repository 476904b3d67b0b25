# Two hosts of eight older cards with 16 GiB; the first is 3 times slower.
nodes:
  - host: w0
    workers: 8
    chief: true
    servers: 1
    gpus:
      - {name: older, memory_gb: 17.18, speed: 0.3333}
      - {name: older, memory_gb: 17.18, speed: 1}
      - {name: older, memory_gb: 17.18, speed: 1}
      - {name: older, memory_gb: 17.18, speed: 1}
      - {name: older, memory_gb: 17.18, speed: 1}
      - {name: older, memory_gb: 17.18, speed: 1}
      - {name: older, memory_gb: 17.18, speed: 1}
      - {name: older, memory_gb: 17.18, speed: 1}
  - host: w1
    workers: 8
    servers: 1
    gpus:
      - {name: older, memory_gb: 17.18, speed: 1}
      - {name: older, memory_gb: 17.18, speed: 1}
      - {name: older, memory_gb: 17.18, speed: 1}
      - {name: older, memory_gb: 17.18, speed: 1}
      - {name: older, memory_gb: 17.18, speed: 1}
      - {name: older, memory_gb: 17.18, speed: 1}
      - {name: older, memory_gb: 17.18, speed: 1}
      - {name: older, memory_gb: 17.18, speed: 1}
