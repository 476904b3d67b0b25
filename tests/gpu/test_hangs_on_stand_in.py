"""A GPU hangs on the CUDA stand-in, under torch's own NCCL process group, while all hosts run ahead."""

import os
import threading
from unittest import mock

import pytest
import torch
from torch import nn

import heturun
from heturun.launch.supervisor.hangs import diagnose
from pipeline.train.loop.worker import Worker
from tests import cuda_stand_in
from tests.conftest import thorough
from tests.cuda_stand_in.block_times import take_time

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("cuda_stand_in")]

HANG_S = 5.0


class Layer(nn.Conv2d):
    workers = ()

    def forward(self, images):
        output = super().forward(images)
        hangs = os.environ["RANK"] == "1" and any(worker.stage.updater.updates == 10 for worker in self.workers)
        take_time(output, forward_s=0.001, backward_s=HANG_S if hangs else 0.001)
        if hangs:
            Layer.workers = ()
        return output


def status_during_the_hang(folder, flags):
    """Train, and return what this rank would have told the launcher, with the devices on which it has a context."""
    os.chdir(folder)
    build = Worker.build
    finished = threading.Event()
    statuses = []

    def poll(worker):
        while not finished.wait(0.1) and not statuses:
            status = worker.status()["standing"]
            if worker.stage.updater.updates >= 5 and status.seconds > HANG_S / 2:
                statuses.append(status)

    def build_and_poll(worker):
        build(worker)
        Layer.workers = (worker,)
        threading.Thread(target=poll, args=(worker,), daemon=True).start()

    images = torch.zeros(240, 2, 1, 1)
    with mock.patch.object(Worker, "build", build_and_poll):
        heturun.fit(
            nn.Sequential(Layer(2, 8, 1), Layer(8, 2, 1)),
            (images, images),
            loss=lambda model, batch: (model(batch[0]) - batch[1]).square().mean(),
            batch_size=4,
            epochs=1,
            check=False,
            argv=f"--device cuda --no-plots {flags}".split(),
        )
    finished.set()
    return statuses[0], cuda_stand_in.devices_with_context()


@thorough
@pytest.mark.parametrize("flags", ["--placement 1x2 --pipeline dp", "--placement 2x1 --partition 1,1 --pipeline 1f1b"])
def test_the_gpu_that_hangs_is_found_although_all_hosts_wait(tmp_path, flags):
    ranks = cuda_stand_in.run_ranks(2, status_during_the_hang, tmp_path, flags)
    statuses = {rank: status for rank, (status, _) in enumerate(ranks)}
    assert [(suspect.rank, suspect.is_device_at_fault) for suspect in diagnose(statuses).suspects] == [(1, True)]
    assert statuses[0].begun.keys() == statuses[1].begun.keys() != set()
    assert [devices for _, devices in ranks] == [[0], [1]]
