"""`heturun doctor`: find what would keep a job from running on a cluster, before it starts.

runner.py starts a probe (probe.py) on every host, over ssh where needed, and sends it requests:

    host info    versions, network, GPUs, limits      host_info.py
    link         latency and bandwidth to a host      link_benchmark.py
    NCCL         a round trip between GPUs            pipeline/cluster/nccl_check.py
    inventory    with --train: what torch can use     pipeline/selfcheck/inventory.py

checks.py turns the replies into one line per check, with a remedy where something is wrong. training/ has --train.
"""
