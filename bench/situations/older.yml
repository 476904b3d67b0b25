# Two hosts of eight older cards with 16 GiB.
nodes:
  - host: w0
    workers: 8
    chief: true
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
