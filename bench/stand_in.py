"""Time one pipeline of ResNet-50 or BERT-base on the CUDA stand-in of the tests, which needs no GPU.

    python bench/stand_in.py resnet50 --link 12 200 --stretch 4 -- --partition 3,3,5,7 --extra-in-flight 2
    python bench/stand_in.py bert-base --host --stages 2 -- --partition 7,7 --amp bf16

The real model trains with PipeDream at a batch of 64; flags after -- go to its script. Blocks take the times of a
profile, and transfers those of their real bytes. --stretch slows down both, so that few cores can keep up with all
stages; the results are scaled back. --ideal-host leaves the host out altogether.

--host gives each stage's CPU time instead, beside that of a plain PyTorch loop over the same layers. Both count the
training thread and autograd's, and lack the driver's own time.
"""

import argparse
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import Any

import torch

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from gpu_profiles import LATENCY_S, MODELS  # noqa: E402

from pipeline.models.profile_file import Profile, read_profile_file  # noqa: E402
from pipeline.stage.stage import Stage  # noqa: E402
from pipeline.transport.nccl import NcclTransport  # noqa: E402
from tests.cuda_stand_in import Hardware  # noqa: E402
from tests.cuda_stand_in.recipes import Job, Rank, cpu_seconds, train  # noqa: E402

SCRIPTS = {"resnet50": "resnet", "bert-base": "bert"}
DRAINING_BATCHES = 12


class HostRank(Rank):
    """Also times the training thread in the main actions, and afterwards a plain loop over the stage's layers."""

    def run(self) -> Any:
        self._seconds = Counter[str]()
        self._calls = Counter[str]()
        for owner, name in ((Stage, "forward"), (Stage, "update"), (NcclTransport, "exchange")):
            setattr(owner, name, self._timed(name, getattr(owner, name)))
        report = super().run()
        per_call_s = {name: seconds / self._calls[name] for name, seconds in self._seconds.items()}
        return report, self._plain_loop_s(), per_call_s

    def _timed(self, name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        def timed(*args: Any, **options: Any) -> Any:
            began = time.thread_time()
            result = function(*args, **options)
            if len(self.snapshots) == 1:
                self._seconds[name] += time.thread_time() - began
                self._calls[name] += 1
            return result

        return timed

    def first_forward(self, stage: Stage, inputs: Any, targets: Any, counts: Any) -> None:
        self._batch = (inputs, targets, counts)

    def _plain_loop_s(self) -> float:
        settings = self.plan.settings
        layers = torch.nn.ModuleList(module for _, module in self.stage.modules)
        weights = list(layers.parameters())
        if settings.optimizer == "sgd":
            optimizer: Any = torch.optim.SGD(weights, momentum=settings.momentum, fused=True)
        else:
            optimizer = torch.optim.AdamW(weights, fused=True)
        measured = self.job.measured
        for batch in range(measured.stop):
            if batch == measured.start:
                began, _ = cpu_seconds()
            self._plain_passes(layers)
            if (batch + 1) % self.plan.spec.accumulate == 0:
                if settings.clip_grad_norm:
                    torch.nn.utils.clip_grad_norm_(weights, settings.clip_grad_norm)
                optimizer.step()
                optimizer.zero_grad()
        ended, _ = cpu_seconds()
        return (ended - began) / len(measured)

    def _plain_passes(self, layers: torch.nn.ModuleList) -> None:
        (chunk,) = self.stage.chunks
        amp = self.stage.options.amp
        inputs, targets, counts = self._batch
        values = tuple(tensor.cuda(non_blocking=True).detach() for tensor in inputs)
        values[0].requires_grad_(not chunk.first)
        with torch.autocast("cuda", dtype=amp, enabled=amp is not None):
            for layer in layers:
                outputs = layer(*values)
                values = outputs if isinstance(outputs, tuple) else (outputs,)
            if chunk.criterion is not None:
                values = chunk.criterion(values, targets, counts)
        values[0].backward(torch.empty_like(values[0]))


def slowed(profile: Profile, factor: float) -> Profile:
    costs = [
        replace(
            cost,
            forward_s=factor * cost.forward_s,
            backward_s=factor * cost.backward_s,
            update_s=factor * cost.update_s,
        )
        for cost in profile.costs
    ]
    return replace(profile, costs=tuple(costs))


def print_speeds(job: Job, options: argparse.Namespace, folder: Path) -> None:
    profile = read_profile_file(options.profile) if options.profile else MODELS[options.model]()
    profile_rate = profile.conditions.batch / sum(cost.forward_s + cost.backward_s for cost in profile.costs)
    rate = options.rate or profile_rate
    job = replace(job, profile=slowed(profile, options.stretch * profile_rate / rate))
    for link in options.link:
        hardware = Hardware(
            link_bytes_per_s=1e9 * link / options.stretch,
            latency_s=LATENCY_S * options.stretch,
            ideal_host=options.ideal_host,
        )
        stages = train(job, folder, hardware=hardware)
        batch_s = stages[0].device_s / options.stretch
        samples_per_s = options.batch_size / batch_s
        print(
            f"{link:g} GB/s, partition {stages[0].partition}: {1e3 * batch_s:.2f} ms per batch, {samples_per_s:.0f} "
            f"samples/s, {samples_per_s / rate / job.stages:.1%} of {job.stages} devices that never communicate"
        )


def print_host_times(job: Job, folder: Path, *, rounds: int) -> None:
    """Print each stage's medians over the rounds, and the range of its ratio to the plain loop."""
    runs = [train(job, folder, rank_type=HostRank) for _ in range(rounds)]
    for stage, results in enumerate(zip(*runs, strict=True)):
        reports, plain_s, per_call_s = zip(*results, strict=True)
        host_s = [report.host_s for report in reports]
        others_s = [report.other_threads_s for report in reports]
        ratios = [ours / plain for ours, plain in zip(host_s, plain_s, strict=True)]
        calls = [f"{name} {1e3 * median(run[name] for run in per_call_s):.2f}" for name in sorted(per_call_s[0])]
        counts = reports[0].counts
        print(
            f"stage {stage}: {1e3 * median(host_s):.2f} ms per batch, plain {1e3 * median(plain_s):.2f}: "
            f"{median(ratios):.2f} times ({min(ratios):.2f} to {max(ratios):.2f}); "
            f"others {1e3 * median(others_s):.2f}; per call: {', '.join(calls)}; "
            f"{counts.events:.1f} events, {counts.synchronisations:.2f} synchronisations; "
            f"{reports[0].reserved_bytes / 2**30:.2f} GiB reserved"
        )
        if reports[0].eager_reason:
            print(f"    without CUDA graphs, since {reports[0].eager_reason}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model", choices=SCRIPTS)
    parser.add_argument("--stages", type=int, default=4)
    parser.add_argument("--batch-size", type=int, default=64)
    parser.add_argument("--warm-up", type=int, default=16, help="untimed warm-up batches")
    parser.add_argument("--batches", type=int, default=24, help="batches to time; must make up whole updates")
    parser.add_argument("--profile", type=Path, help="per-block timings (default: from bench/gpu_profiles.py)")
    parser.add_argument("--rate", type=float, help="scale the profile to this many samples per second on one device")
    parser.add_argument("--link", type=float, nargs="+", default=[12], help="GB/s between devices; one run for each")
    parser.add_argument("--stretch", type=float, default=1.0)
    parser.add_argument("--ideal-host", action="store_true")
    parser.add_argument("--host", action="store_true")
    parser.add_argument("--rounds", type=int, default=3, help="number of rounds for --host")
    separator = [*sys.argv, "--"].index("--")
    options = parser.parse_args(sys.argv[1:separator])

    flags = ["--model", options.model, "--dataset", "synthetic", "--batch-size", str(options.batch_size)]
    flags += ["--pipeline", "pipedream", "--validate-every", "0", *sys.argv[separator + 1 :]]
    measured = range(options.warm_up, options.warm_up + options.batches)
    samples = options.batch_size * (measured.stop + DRAINING_BATCHES)
    job = Job(script=SCRIPTS[options.model], flags=flags, stages=options.stages, samples=samples, measured=measured)
    with tempfile.TemporaryDirectory() as folder:
        if options.host:
            print_host_times(job, Path(folder), rounds=options.rounds)
        else:
            print_speeds(job, options, Path(folder))


if __name__ == "__main__":
    import stand_in  # the ranks cannot import `HostRank` from __main__

    stand_in.main()
