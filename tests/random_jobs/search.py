"""Try many jobs at once, print and store their outcomes, and shrink those that fail."""

import gc
import importlib
import json
import os
import shutil
import signal
import traceback
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from typing import NamedTuple

import torch
import transformers

from tests.random_jobs.drawing import Job, sensible
from tests.random_jobs.ranks import FORK, Failure
from tests.random_jobs.verdicts import judge

PASSING = ("equal", "sensitive")
PRELOADED = (  # what else the ranks import is loaded after the first job that needs it
    "pipeline.api.fit",
    "pipeline.api.loop",
    "pipeline.hf_trainer.trainer",
    "pipeline.checkpointing.dcp",
)


class Trial(NamedTuple):
    name: str
    job: Job
    lr_error: float = 0.0  # of the reference


def search(trials, out, *, at_once, shrinks):
    """Return the verdicts of the trials. Each leaves out/NAME.json, and unless it is equal, its files in out/NAME."""
    torch.backends.mkldnn.enabled = False  # every rank would compile its kernels for every shape
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))  # fewer switches among more ranks than cores
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # the pool's workers would otherwise go on to their next jobs
    transformers.logging.disable_progress_bar()
    for module in PRELOADED:
        importlib.import_module(module)
    gc.freeze()
    gc.enable()
    with ProcessPoolExecutor(min(at_once, len(trials)), mp_context=FORK) as pool:
        return list(pool.map(partial(_examine, out=out, shrinks=shrinks), trials))


def _examine(trial, out, shrinks):
    verdict, detail = _try(trial, out)
    if shrinks and verdict not in PASSING:
        _shrink(trial, out, _symptom(verdict, detail))
    return verdict


def _try(trial, out):
    directory = out / trial.name
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    cpu_s_before = _cpu_seconds()
    try:
        verdict, detail = judge(trial.job, directory, trial.lr_error)
    except Failure as failure:
        verdict = failure.verdict
        detail = failure.detail
    except Exception:
        verdict = "not compared"
        detail = traceback.format_exc()
    cpu_s = _cpu_seconds() - cpu_s_before

    outcome = {"verdict": verdict, "detail": detail, "job": trial.job.features()}
    (out / f"{trial.name}.json").write_text(json.dumps(outcome) + "\n")
    text = f"{trial.name} ({trial.job.api}, {trial.job.model}, {cpu_s:.1f} CPU s): {verdict}: {detail}\n"
    if verdict == "equal":
        shutil.rmtree(directory)
    else:
        text += f"    {_as_flag(trial.job)}\n    logs and files: {directory}\n"
    print(text, end="", flush=True)
    return verdict, detail


def _shrink(trial, out, symptom):
    """Reset the job's features one by one, as long as it fails in the same way."""
    job = trial.job
    for name in reversed(job.features()):
        smaller = sensible(job.without(name))
        if name == "api" or smaller == job:
            continue
        verdict, detail = _try(trial._replace(name=f"{trial.name}-without-{name}", job=smaller), out)
        if _symptom(verdict, detail) == symptom:
            job = smaller
    print(f"{trial.name} shrinks to {_as_flag(job)}", flush=True)


def _symptom(verdict, detail):
    if verdict == "different":
        return verdict
    return "".join(filter(str.isalpha, verdict + detail))[:50]


def _as_flag(job):
    return f"--job '{json.dumps(job.features())}'"


def _cpu_seconds():
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system
