"""One worker of `heturun doctor --train`: it takes its part in each scenario, and rank 0 prints the verdicts.

heturun starts a job for one layout and one synchroniser, but the scenarios need several. So the workers meet as under
torchrun, where each run chooses both. They keep the launcher's channel to wait for each other and to report errors.
"""

import argparse
import faulthandler
import json
import os
import socket
import sys
import tempfile
import traceback
from pathlib import Path
from typing import Any

import torch

from pipeline.cluster.exit_handler import control_channel, report_failures
from pipeline.cluster.hardware.devices import configure_cuda
from pipeline.cluster.interfaces import choose_address, networks
from pipeline.cluster.rendezvous import LauncherConnection
from pipeline.core.config.training import ComputeConfig
from pipeline.core.extra_arguments import ADDED_ARGS, STARTED_FOR, USER_ARGS
from pipeline.core.registry import load
from pipeline.errors import first_line
from pipeline.placement import Placement
from pipeline.selfcheck.experiment import Experiment, Outcome, largest_difference
from pipeline.selfcheck.scenarios import RESULT_MARK, SCENARIOS
from pipeline.torch_internals import has_cuda_context

PEER_TIMEOUT_S = 60
SCENARIO_LIMIT_S = 300  # includes imports, which a network file system makes slow


class CheckWorker:
    """Runs scenarios on the devices of the layout that the launcher has started.

    Args:
        backend: --backend of the scenarios in which no device is shared.
        duplex: whether all scenarios get --nccl-duplex.
    """

    def __init__(
        self, control: LauncherConnection, host_directory: Path, backend: str, *, duplex: bool = False
    ) -> None:
        self._control = control
        self._host_directory = host_directory
        self._backend = backend
        self._duplex = duplex
        self._rank = int(os.environ["RANK"])
        workers = Placement.from_json(os.environ["HETURUN_PLACEMENT"]).workers()
        self._devices = list(dict.fromkeys(worker.device for worker in workers))
        self._place = workers[self._rank].device
        self._device = torch.device("cpu")
        if self._place.kind == "gpu":
            self._device = torch.device("cuda", self._place.index)
            torch.cuda.set_device(self._device)

    def run(self, names: list[str]) -> None:
        """Take part in these scenarios, up to the first scenario that does not need this rank."""
        self._meet_as_under_torchrun()
        for name in names:
            layout = SCENARIOS[name].layout(self._devices)
            if self._rank >= layout.size:
                return
            # A wait inside CUDA has no deadline. This timer prints the stacks and ends the process.
            faulthandler.dump_traceback_later(SCENARIO_LIMIT_S, exit=True)
            self._run_scenario(name, layout)

    def _meet_as_under_torchrun(self) -> None:
        if self._rank == 0:
            one_host = len({device.host for device in self._devices}) == 1
            address = choose_address(os.environ, networks(), one_host=one_host, towards=None)
            family = socket.AF_INET6 if ":" in address else socket.AF_INET
            with socket.create_server((address, 0), family=family) as listener:
                free_port = listener.getsockname()[1]
            self._control.publish("check store", f"{address} {free_port}")
        address, port = self._control.lookup("check store", timeout_s=SCENARIO_LIMIT_S).split()
        os.environ["MASTER_ADDR"] = address
        os.environ["MASTER_PORT"] = port
        for variable in ("HETURUN_CONTROL", STARTED_FOR, ADDED_ARGS):
            os.environ.pop(variable, None)

    def _run_scenario(self, name: str, layout: Placement) -> None:
        scenario = SCENARIOS[name]
        experiment = load(scenario)(self._device, layout.num_stages, layout.num_pipelines, self._host_directory)
        self._set_job(layout, experiment.flags)
        expected = None
        is_ready = True
        if self._rank == 0 and not experiment.replays:
            expected = self._reference(name, experiment)
            is_ready = expected is not None
        if not self._wait_for_all(f"{name} begins", layout.size, agrees=is_ready):
            return
        actual = experiment.run()
        records: list[str] = []
        if experiment.replays:
            records = self._gather(f"{name} is recorded", layout.size, experiment.record())
            if self._rank == 0:
                expected = experiment.replay(records)
        measurement = experiment.measure()
        if self._device.type == "cuda":
            peak_bytes = torch.cuda.max_memory_allocated(self._device)
            _report(gpu=str(self._place), peak_bytes=peak_bytes, other_contexts=_other_contexts(self._device))
        self._wait_for_all(f"{name} ends", layout.size)  # so that no rank's error is charged to the next scenario
        if expected is not None:
            difference, tensor_name = largest_difference(actual, expected)
            _report(
                scenario=name,
                difference=difference,
                tensor=tensor_name,
                measurement=measurement,
                batch_s=experiment.batch_s(),
                age=experiment.median_age(records),
            )
        self._wait_for_all(f"{name} is reported", layout.size)

    def _set_job(self, layout: Placement, flags: str) -> None:
        """Set the variables from which the next run takes its layout and options."""
        local_size = sum(worker.device.host == self._place.host for worker in layout.workers())
        backend = self._backend if layout.size == len(self._devices) else "auto"
        os.environ["WORLD_SIZE"] = str(layout.size)
        os.environ["LOCAL_WORLD_SIZE"] = str(local_size)
        os.environ["HETURUN_PLACEMENT"] = layout.to_json()
        if self._duplex:
            flags += " --nccl-duplex"
        os.environ[USER_ARGS] = f"--tf32 off --timeout {PEER_TIMEOUT_S} --backend {backend} {flags}"

    def _reference(self, name: str, experiment: Experiment) -> Outcome | None:
        """Return the expected outcome, or None if an optional library does not work here even without heturun."""
        configure_cuda(ComputeConfig(tf32="off", cudnn_benchmark="off"))
        try:
            return experiment.reference()
        except Exception as error:
            if not SCENARIOS[name].libraries:
                raise
            traceback.print_exc()
            _report(scenario=name, reference_error=f"{type(error).__name__}: {first_line(error)}")
            return None

    def _wait_for_all(self, point: str, size: int, *, agrees: bool = True) -> bool:
        """Wait until `size` ranks have reached a point, and return whether all agree to continue."""
        return "no" not in self._gather(point, size, "yes" if agrees else "no")

    def _gather(self, point: str, size: int, text: str) -> list[str]:
        """Wait until `size` ranks have reached a point, and return their texts."""
        self._control.publish(f"check {point} {self._rank}", text)
        return [self._control.lookup(f"check {point} {rank}", timeout_s=2 * SCENARIO_LIMIT_S) for rank in range(size)]


def _other_contexts(device: torch.device) -> list[int] | None:
    """Return the other GPUs on which this process holds a context, and so memory; None if torch cannot tell."""
    others = [index for index in range(torch.cuda.device_count()) if index != device.index]
    try:
        return [index for index in others if has_cuda_context(index)]
    except AttributeError, RuntimeError:  # the function is private
        return None


def _report(**fields: Any) -> None:
    sys.stdout.write(f"{RESULT_MARK}{json.dumps(fields)}\n")  # one write, which no other thread's output can split
    sys.stdout.flush()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path, help="an empty directory on the launcher's host")
    parser.add_argument("backend")
    parser.add_argument("scenarios", nargs="+", choices=SCENARIOS)
    parser.add_argument("--duplex", action="store_true")
    options = parser.parse_args()
    control = control_channel()
    if control is None:
        parser.error("run heturun doctor --train instead")
    faulthandler.enable()
    # On its own host, the launcher also removes the files of a worker that is killed.
    parent = options.directory if options.directory.is_dir() else None
    with report_failures(control), tempfile.TemporaryDirectory(prefix="heturun-", dir=parent) as rank_directory:
        os.chdir(rank_directory)
        CheckWorker(control, options.directory, options.backend, duplex=options.duplex).run(options.scenarios)
        os.chdir("/")  # exit handlers may ask for the working directory


if __name__ == "__main__":
    main()
