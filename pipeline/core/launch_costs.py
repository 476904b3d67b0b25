"""The time that heturun's own code takes on a GPU's host, in addition to launching the model's kernels."""

from typing import NamedTuple

MAX_QUEUED_FORWARDS = 3  # the GPU still has two micro-batches of work when the host resumes
KERNEL_LAUNCH_S = 1e-5  # time to launch one small torch operation from Python


class LaunchCosts(NamedTuple):
    """The training thread's seconds per action. `bench/stand_in.py --host` measured the defaults, at 2.6 GHz.

    Attributes:
        pass_s: time for a forward or a backward pass, without its blocks' `BlockCost.launch_s`.
        message_s: time to launch a send or a receive, with its header.
        update_s: time for an optimiser step.
    """

    pass_s: float = 6e-4
    message_s: float = 4e-4
    update_s: float = 8e-4

    @property
    def trial_step_s(self) -> float:
        """The time of a trial step, with its copies and four or five buckets; 3 to 6 ms for 50 tensors."""
        return 5 * self.update_s

    def microbatch_s(self, neighbours: int) -> float:
        """Return the time for both passes of a micro-batch, and for its messages to and from this many stages."""
        return 2 * self.pass_s + 2 * neighbours * self.message_s


MEASURED_LAUNCH_COSTS = LaunchCosts()
