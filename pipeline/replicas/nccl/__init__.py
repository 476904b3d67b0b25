"""The NCCL carrier of `--replica-transport nccl`: abortable two-rank communicators between replicas."""
