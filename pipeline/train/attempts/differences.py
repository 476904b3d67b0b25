"""Describe how a worker's identity differs from its job's identity; `job_identity.py` builds both."""

import re
from itertools import zip_longest
from typing import Any

from pipeline.core.attempt import Attempt
from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.replan.computation import computation_difference
from pipeline.replan.whole_data import same_values
from pipeline.train.checks.data import same_samples

logger = get_logger(__name__)

Identity = dict[str, Any]  # JSON values
BEGAN_FROM = "began_from"  # key of an identity that only rank 0 has, and not in a relaunch
# Scripts often scale these options by WORLD_SIZE. A resized job keeps its own values of them.
SCALED_FLAGS = ("--learning-rate", "--weight-decay", "--warmup-steps")
# These are part of the optimiser's stored state: Trainer's arguments, and the options of an optimiser object.
_STORED_OPTION = re.compile(r"learning_rate|weight_decay|adam_\w+|.* of the optimiser's group \d+")
_SCHEDULER = "the scheduler"


def difference(job: Identity, own: Identity) -> str | None:
    """Return the first difference between a host and the job, with its remedy; None if there is none."""
    if own["version"] != job["version"]:
        return f"it runs heturun {own['version']}, but the job runs {job['version']}; install the same version"
    error = model_difference(job, own) or data_difference(job, own) or options_difference(job, own)
    if error is not None:
        return str(error)
    return computation_difference(job.get("computation"), own.get("computation"))


def other_beginning(job: Identity, own: Identity) -> str | None:
    """Return how a command begins from other weights or another stream than the job that it is about to adopt.

    A stream that begins differently under an unchanged program may only be unseeded, unless it was read to its end.
    """
    theirs = job.get(BEGAN_FROM, {})
    ours = own.get(BEGAN_FROM, {})
    if theirs.get("weights") and ours.get("weights") and theirs["weights"] != ours["weights"]:
        return "the model differs: it begins from other pretrained weights than the job's; use the same model"
    stream = theirs.get("stream")
    own_stream = ours.get("stream")
    if not stream or not own_stream or stream["first"] == own_stream["first"]:
        return None
    has_other_samples = None not in (stream["all"], own_stream["all"]) and stream["all"] != own_stream["all"]
    if has_other_samples or stream["program"] != own_stream["program"]:
        return "the data differ: its stream begins with other samples than the job's; use the same data, with a seed"
    logger.warning(
        "warning: the stream begins with other samples than when the job began, although the script and its arguments "
        "are unchanged; the job continues, and may repeat or miss samples; seed the stream's shuffle"
    )
    return None


def model_difference(job: Identity, own: Identity) -> UserError | None:
    """Return an error that names the first parameter or layer that differs, or None."""
    respelt = own.get("respelt", {})
    for theirs, ours in zip_longest(job["model"], own["model"], fillvalue="nothing"):
        if theirs not in (ours, respelt.get(ours)):
            return UserError(
                f"the model differs: it has {ours} where the job has {theirs}", remedy="use the same model"
            )
    return None


def data_difference(job: Identity, own: Identity) -> UserError | None:
    """Return an error that names the first data set that differs, or None."""
    for name in {**job["data"], **own["data"]}:
        size, theirs = job["data"].get(name, (0, []))
        own_size, ours = own["data"].get(name, (0, []))
        if own_size != size:
            problem = f"the data differ: it has {own_size} {name} samples, but the job has {size}"
            return UserError(problem, remedy="use the same data")
        has_same_values = same_values(job.get("values", {}).get(name), own["values"].get(name))
        if not same_samples(theirs, ours) or not has_same_values:
            return UserError(
                f"the data differ: its {name} samples differ from the job's",
                remedy="use the same data in the same order, or seed any random_split or shuffle and start a new job "
                "(with --start-afresh if it has a key file or an invitation)",
            )
    return None


def options_difference(job: Identity, own: Identity) -> UserError | None:
    """Return an error that names the first option that differs, or None."""
    for name in {**job["options"], **own["options"]}:
        is_known_to_both = name in job["options"] and name in own["options"]
        if name.startswith("--") and not is_known_to_both:  # the job was stopped under another release
            continue
        if name == "--overlap-sync" and own["options"]["--sync"] == "preduce":  # each attempt's leader decides for all
            continue
        ours = own["options"].get(name)
        theirs = job["options"].get(name)
        if ours != theirs:
            problem = f"the options differ: {name} is {ours} in its command, and {theirs} in the job"
            return UserError(problem, remedy="use the same options")
    return None


def is_resized(job: Identity, attempt: Attempt, world_size: int) -> bool:
    """Return whether a launcher has given its job another WORLD_SIZE than the job's identity was published with.

    A new launcher's first attempt does not count, since its command may really have changed.
    """
    follows_measurement = job.get("attempt") == attempt.number - 1
    is_same_command = attempt.relaunches > 0 or follows_measurement
    return is_same_command and job.get("world_size") != world_size


def overruled_options(job: Identity, own: Identity) -> dict[str, Any]:
    """Return those options of `own` that differ from a resized job's, whose stored values replace them."""
    overruled = {}
    for name in own["options"].keys() & job["options"].keys():
        value = own["options"][name]
        stored = job["options"][name]
        is_scheduler = name == _SCHEDULER and _is_stored_scheduler(value, stored)
        if value != stored and (is_scheduler or name in SCALED_FLAGS or _STORED_OPTION.fullmatch(name)):
            overruled[name] = value
    return overruled


def _is_stored_scheduler(ours: str | None, theirs: str | None) -> bool:
    """Return whether two schedulers have the same classes, and no function, which their state would lack."""
    classes = str(ours).partition(" (")[0]
    return classes == str(theirs).partition(" (")[0] and not re.search("LambdaLR|MultiplicativeLR", classes)
