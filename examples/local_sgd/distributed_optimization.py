"""The local SGD optimiser under the module name that Distributed SGD for Computer Vision uses."""

from pipeline import get_distributed_optimizer

__all__ = ["get_distributed_optimizer"]
