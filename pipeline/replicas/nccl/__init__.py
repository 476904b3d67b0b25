"""The NCCL carrier of `--replica-transport nccl`: abortable two-rank communicators between replicas.

It carries only rounds that training waits for. Overlapped rounds, AD-PSGD, parameter servers, exchanges within a team,
the end-of-epoch average and rejoins stay on TCP. NCCL adds in another order than TCP, so results differ by rounding.
"""
