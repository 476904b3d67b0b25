"""Run a job and its reference, and judge the results."""

import os
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from pipeline.export.from_checkpoint import export_checkpoint
from tests.random_jobs import fit_script, models, trainer_script
from tests.random_jobs.comparing import differences
from tests.random_jobs.layouts import num_ranks, phases_of
from tests.random_jobs.ranks import Failure, launch
from tests.random_jobs.reference import plain_results


def judge(job, directory, lr_error):
    """Run a job in an empty directory, and return its verdict and a detail.

    Args:
        lr_error: the relative error of the reference's learning rate, to see that a difference is found.

    Raises:
        Failure: the job or its reference has no results.
    """
    run_job = _run_trainer if job.api == "trainer" else _run_fit
    with _inside(directory / "job"):
        models.write_base(job)
        actual, run_reference = run_job(job)
    with _inside(directory / "reference"):
        expected, largest_change = run_reference(lr_error=lr_error, with_noise=False)
    compared = differences(actual, expected, largest_change)
    wrong = {path: difference for path, difference in compared.items() if difference.error > 1}
    if not wrong:
        largest_error = max(difference.error for difference in compared.values())
        return "equal", f"{len(compared)} values, within {largest_error:.3f} of their tolerances"

    lines = [f"{'/'.join(map(str, path))} {difference.description}" for path, difference in wrong.items()]
    (directory / "differences.txt").write_text("\n".join(lines) + "\n")
    detail = f"{len(wrong)} of {len(compared)} values: {'; '.join(lines[:3])}"
    with _inside(directory / "noisy-reference"):
        noisy, _ = run_reference(lr_error=lr_error, with_noise=True)
    noise = differences(noisy, expected, largest_change)
    if all(path in noise and difference.error < 10 * noise[path].error for path, difference in wrong.items()):
        return "sensitive", detail
    return "different", detail


@contextmanager
def _inside(directory):
    previous = Path.cwd()
    directory.mkdir()
    os.chdir(directory)
    try:
        yield
    finally:
        os.chdir(previous)


def _run_fit(job):
    """Return the results of `fit` or `Pipeline`, and the function that computes the reference's."""
    for phase in phases_of(job):
        ranks = launch(phase, partial(fit_script.run, job, phase), num_ranks(job, phase))
    resumed_step = ranks[0]["first step"]
    if job.stop and not resumed_step:
        raise Failure("different", "the job has started afresh instead of resuming")
    if job.export == "checkpoint":
        launch("export", partial(export_checkpoint, Path(fit_script.CHECKPOINTS), Path(fit_script.EXPORT)))
    adapters = {}
    if job.load == "meta" and job.has_adapters:
        (adapters,) = launch("adapters", partial(fit_script.first_adapters, job))

    weights = {}  # `fit` returns them on its main rank
    for results in ranks:
        weights.update(results.pop("weights", {}))
    if job.tune == "qlora":  # the reference has the frozen weights as floats
        weights = {name: tensor for name, tensor in weights.items() if "lora_" in name or "modules_to_save" in name}

    def run_reference(**changes):
        plain = plain_results(job, resumed_step=resumed_step, adapters=adapters, **changes)
        names = set(weights)
        if job.api == "fit":
            names |= plain.trained_names
        expected = {
            "ranks": [plain.of_rank | {"first step": resumed_step}] * len(ranks),
            "weights": {name: tensor for name, tensor in plain.of_export["weights"].items() if name in names},
            "export": plain.of_export,
        }
        return expected, plain.largest_change

    return {"ranks": ranks, "weights": weights, "export": fit_script.read_export(job)}, run_reference


def _run_trainer(job):
    """Return the results of `heturun.Trainer` by phase and rank, and the function that computes the reference's."""
    actual = {}
    for phase in phases_of(job):
        if phase == "stopped" and job.stop == "stock":
            _launch_stock(job, [phase])
        else:
            actual[phase] = launch(phase, partial(trainer_script.run, job, phase), num_ranks(job, phase))

    def run_reference(**changes):
        expected = {}
        largest_change = 0.0
        for phase, (of_main, change) in _launch_stock(job, phases_of(job), **changes).items():
            largest_change += change
            if phase in actual:
                of_others = {name: value for name, value in of_main.items() if name != "files"}
                expected[phase] = [of_main] + [of_others] * (num_ranks(job, phase) - 1)
        return expected, largest_change

    return actual, run_reference


def _launch_stock(job, phases, **changes):
    """Run the stock class in a process of its own, since Accelerate's state is global."""

    def run_phases():
        return {phase: trainer_script.run_stock(job, phase, **changes) for phase in phases}

    try:
        (by_phase,) = launch("stock", run_phases)
    except Failure as failure:
        raise Failure("not compared", failure.detail) from None
    return by_phase
