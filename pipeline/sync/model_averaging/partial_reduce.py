"""Partial reduce: after every update, average the weights with the replicas that are ready, and wait for no others.

Miao et al., "Heterogeneity-Aware Distributed Machine Learning Training via Partial Reduce", SIGMOD 2021;
with pipelines: "SDPipe", VLDB 2023.

    X <- (X - lr G) W_k      X: a column per replica; W_k averages within each group of round k. Its rows and columns
                             sum to 1, so the mean of the replicas is preserved

A round is the group's mean, which an overlapped round takes without calling `mix`. The work is done in:

    the choice of the groups        `coordination/groups/partial_reduce.py`; this is the core of the algorithm
    an overlapped round (default)   `replicas/background_mixer.py`: on a thread, part by part
    a blocking round                `DirectMixer` (`replicas/mixers.py`), which drives the `mix` of `group_mean.py`
    the mean                        `replicas/p2p/allreduce.py`, and `replicas/shm/carrier.py` inside a host
    the mean under --compressor     `replicas/p2p/rounded_average.py`
"""

from dataclasses import dataclass

from pipeline.sync.model_averaging.group_mean import GroupMean
from pipeline.sync.timing import Timing


@dataclass(frozen=True, kw_only=True)
class PartialReduce(GroupMean):
    """Averages the weights after every update, within a group of ready replicas."""

    timing: Timing = "blocking"
    borrows_weights = mix_is_mean = True
