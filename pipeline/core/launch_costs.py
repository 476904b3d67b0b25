"""The time that heturun's own code takes on a GPU's host, in addition to launching the model's kernels."""

from math import ceil
from typing import NamedTuple

QUEUED_S = 0.015  # work that a host queues ahead of its GPU; another thread may keep Python's lock for 5 ms at a time
MIN_QUEUED_FORWARDS = 3  # the GPU still has two micro-batches of work when the host resumes
MAX_QUEUED_REPLAYS = 8
KERNEL_LAUNCH_S = 1e-5  # time to launch one small torch operation from Python


def max_queued_forwards(*, graphs: bool) -> int:
    """Return the cap on a GPU's unfinished forwards, whose messages take memory.

    An eager host takes about `QUEUED_S` to launch the minimum, so it could not keep a longer queue filled.
    """
    return MAX_QUEUED_REPLAYS if graphs else MIN_QUEUED_FORWARDS


def queued_forwards(microbatch_s: float, *, graphs: bool) -> int:
    """Return how many forwards a host may queue, if its GPU takes this long for a micro-batch (0: unknown).

    >>> [queued_forwards(seconds, graphs=True) for seconds in (0.0, 0.001, 0.004, 0.1)]
    [3, 8, 4, 3]
    """
    wanted = ceil(QUEUED_S / microbatch_s) if microbatch_s else 0
    return min(max(wanted, MIN_QUEUED_FORWARDS), max_queued_forwards(graphs=graphs))


class LaunchCosts(NamedTuple):
    """The training thread's seconds per action. `bench/stand_in.py --host` measured the defaults, at 2.6 GHz.

    Attributes:
        pass_s: time for a forward or a backward pass, without its blocks' `BlockCost.launch_s`.
        message_s: time to launch a send or a receive, with its header.
        update_s: time for an optimiser step.
        replay_s: time for a pass that is the replay of a CUDA graph, with its copies.
    """

    pass_s: float = 6e-4
    message_s: float = 4e-4
    update_s: float = 8e-4
    replay_s: float = 3e-4

    @property
    def trial_step_s(self) -> float:
        """The time of a trial step, with its copies and four or five buckets; 3 to 6 ms for 50 tensors."""
        return 5 * self.update_s

    def microbatch_s(self, neighbours: int, *, graphs: bool = False) -> float:
        """Return the time for both passes of a micro-batch, and for its messages to and from this many stages."""
        return 2 * (self.replay_s if graphs else self.pass_s) + 2 * neighbours * self.message_s


MEASURED_LAUNCH_COSTS = LaunchCosts()
