"""A loader process whose training process ends while it hands over shared memory."""

import os
import socket
from multiprocessing import resource_sharer

import pytest

from pipeline.loading.processes import LoaderProcesses


class InterruptedHandover:
    """A reader that hangs up on its process's hand-over of shared memory, as a training process does that is ended."""

    def read_for_sending(self, keys):
        descriptor = resource_sharer.DupFd(0)
        address, _ = descriptor._id
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(address)
        os.close(descriptor.detach())  # which is served after that connection


@pytest.mark.integration
def test_a_training_process_that_ends_during_a_hand_over_causes_no_traceback(capfd):
    processes = LoaderProcesses(InterruptedHandover(), 1, received=lambda loaded: loaded, timeout_s=60)
    processes.result(processes.submit([], turn=0))
    processes.close()
    assert capfd.readouterr().err == ""
