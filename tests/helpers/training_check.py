"""Run `heturun doctor --train` with changes to its workers, and read its report."""

import os
import re
import subprocess
import sys
from pathlib import Path

from pipeline.selfcheck.scenarios import SCENARIOS
from tests.helpers.heturun_jobs import ROOT, clean_environment

LIMIT_S = 1800  # simulated GPUs are slow, and a worker gets a tenth of a core beside other tests
NO_GPUS = {"CUDA_VISIBLE_DEVICES": "", "HIP_VISIBLE_DEVICES": ""}
ON_CPUS = {name: "not tried" if scenario.needs_gpus else "passed" for name, scenario in SCENARIOS.items()}


def check_command(*only: str) -> list[str]:
    """Return the command, with these scenarios alone if any are named."""
    if not only:
        return [sys.executable, "-m", "heturun", "doctor", "--train"]
    code = (
        "from heturun.__main__ import main\n"
        "from pipeline.selfcheck.scenarios import SCENARIOS\n"
        f"for name in SCENARIOS.keys() - {only!r}: del SCENARIOS[name]\n"
        "raise SystemExit(main())"
    )
    return [sys.executable, "-c", code, "doctor", "--train"]


def run_check(directory: Path, *only: str, prepare: str = "") -> subprocess.CompletedProcess[str]:
    """Run the check. `prepare` is a line of Python that its processes with torch run first."""
    environment = clean_environment(**NO_GPUS, HF_HUB_OFFLINE="1", USE_HUB_KERNELS="NO")  # no real GPU
    if prepare:
        (directory / "sitecustomize.py").write_text(f"import sys\nif 'heturun.preload' in sys.orig_argv: {prepare}\n")
        environment["PYTHONPATH"] = f"{directory}{os.pathsep}{ROOT}"
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    return subprocess.run(check_command(*only), cwd=directory, env=environment, timeout=LIMIT_S, **output)


def verdicts(report: str) -> dict[str, str]:
    """Return the verdict of each scenario in a report, by the scenario's name."""
    names = {scenario.help: name for name, scenario in SCENARIOS.items()}
    lines = re.findall(r"(?m)^(passed|FAILED|not tried) +(.*?)  ", report)
    return {names[title]: verdict for verdict, title in lines if title in names}


def simulate_gpus(count: int) -> None:
    """Install the simulated GPU. It has neither Triton nor unified memory, so the libraries do without them."""
    import atexit

    from pipeline.core.import_hooks import when_imported
    from tests.simulated_gpu import Machine, counters, ddp

    def fail_after_faults():
        if counters.faults:
            print(*counters.faults, sep="\n", file=sys.stderr, flush=True)
            os._exit(1)

    Machine(gpus=count, serial_nccl=True).install()
    atexit.register(fail_after_faults)
    when_imported("pipeline.selfcheck.with_ddp", lambda module: ddp.install())
    when_imported("pipeline.selfcheck.overlap", lambda module: setattr(module, "GPU_MESSAGE_BYTES", 8 << 20))
    when_imported("pipeline.selfcheck.images", lambda module: vars(module).update(LARGE_SIDE=16, LARGE_CHANNELS=8))
    when_imported("trl.kernels.chunked_logprob", lambda module: setattr(module, "_use_triton", lambda device: False))
    when_imported("bitsandbytes.optim.optimizer", lambda module: setattr(module, "_PAGED_DEVICE_TYPES", ()))


def plant_faults() -> None:
    """Make the gradients between stages 1 % too large, and rank 1 fail under PipeDream."""
    from pipeline.stage.stage import Stage

    backward = Stage.backward

    def faulty_backward(*arguments, **keywords):
        if os.environ["RANK"] == "1" and "pipedream" in os.environ["HETURUN_ARGS"]:
            raise RuntimeError("an illegal memory access")
        gradients = backward(*arguments, **keywords)
        return tuple(None if gradient is None else 1.01 * gradient for gradient in gradients)

    Stage.backward = faulty_backward


def discard_averages() -> None:
    """Let groups form as usual, but leave every replica its own weights until the final average."""
    from pipeline.replicas.flat_params import StageVector
    from pipeline.sync.model_averaging.group_mean import GroupMean

    mix = GroupMean.mix

    def discarding_mix(self, x, *arguments, **keywords):
        yield from mix(self, x, *arguments, **keywords)
        return x.clone()

    GroupMean.mix = discarding_mix
    StageVector.add_span = lambda self, span, delta, group_size=None: None


def spoil_trial_steps_swaps_and_rounding() -> None:
    """Plant three faults, each of which only its own scenarios meet.

    A trial step's gradient is 10 % too large, the passive side of an exact swap moves 10 % too far, and rounded weights
    correct nothing.
    """
    from pipeline.stage import weight_prediction
    from pipeline.sync.compression.rounded_weights import WeightRounding
    from pipeline.sync.model_averaging.adpsgd import AdPsgd

    trial_step = weight_prediction.trial_step
    answer = AdPsgd.answer

    def faulty_answer(*arguments):
        reply, correction = answer(*arguments)
        return reply, 1.1 * correction

    weight_prediction.trial_step = lambda optimizer, parameters, factor: trial_step(optimizer, parameters, 1.1 * factor)
    AdPsgd.answer = faulty_answer
    WeightRounding.add_difference = lambda *arguments: None
