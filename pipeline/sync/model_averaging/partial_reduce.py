"""Partial reduce: after every update, average the weights with the replicas that are ready, and wait for no others.

Miao et al., "Heterogeneity-Aware Distributed Machine Learning Training via Partial Reduce", SIGMOD 2021;
with pipelines: "SDPipe", VLDB 2023.

    X <- (X - lr G) W_k      X: a column per replica; W_k averages within each group of round k. Its rows and columns
                             sum to 1, so the mean of the replicas is preserved

The algorithm lies in the choice of the groups, which the coordinator makes: `coordination/groups/partial_reduce.py`.
Under --overlap-sync a round overlaps training, and takes the weights part by part: `replicas/background_mixer.py`.
"""

from __future__ import annotations

from dataclasses import dataclass

from pipeline.sync.model_averaging.group_mean import GroupMean
from pipeline.sync.timing import Timing


@dataclass(frozen=True, kw_only=True)
class PartialReduce(GroupMean):
    """Averages the weights after every update, within a group of ready replicas."""

    timing: Timing = "blocking"
    borrows_weights = mix_is_mean = True
