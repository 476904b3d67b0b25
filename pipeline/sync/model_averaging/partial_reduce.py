"""Partial reduce: after every update average with those who are ready, and never wait for more.

Miao et al., "Heterogeneity-Aware Distributed Machine Learning Training via Partial Reduce", SIGMOD 2021;
with pipelines: "SDPipe", VLDB 2023.

    X <- (X - lr G) W_k      X: a column per replica; W_k averages within each group of round k. Its rows and columns
                             sum to 1, so the mean of the replicas is preserved
"""

from __future__ import annotations

from dataclasses import dataclass

from pipeline.sync.model_averaging.group_mean import GroupMean
from pipeline.sync.timing import Timing


@dataclass(frozen=True, kw_only=True)
class PartialReduce(GroupMean):
    """Averages after every update with a group of whoever is ready."""

    timing: Timing = "blocking"
