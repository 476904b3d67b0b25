"""Profiles of --hetero that come with heturun: NAME is config/hetero/NAME.yml. A new one is a file and a line here."""

from __future__ import annotations

PROFILES: dict[str, str] = {
    "last_stage": "the last stage is too heavy, as where it computes the loss: 1.55 times as long as the others",
    "gc": "pauses of Python's garbage collector, in each process at another time",
    "sequences": "batches of sequences that differ in length",
    "bad_worker": "the last pipeline computes three times as slowly from ten minutes on",
    "neighbours": "a cloud whose other tenants come and go, for seconds, minutes and hours",
    "spot": "spot instances: pipelines end after hours, and come back after minutes, with `--max-restarts`",
    "flapping": "links between stages that are 4 to 10 times as slow for 10 to 60 s, now and then",
    "one_slow": "the last pipeline computes at a fifth of the speed, and everybody stumbles now and then",
    "busy_host": "somebody else uses host w1 for a minute, half a minute into training",
    "changing": "speeds of pipelines 0 and 1 that change over time, from a file",
}
NEEDS = {  # that it slows between stages, or ends
    "flapping": "links",
    "spot": "processes",
    "busy_host": "host w1",
    "changing": "pipelines",
}
FOLDER = "config/hetero"


def file_of(name: str) -> str:
    """Where a profile lies, from the folder of the project."""
    return f"{FOLDER}/{name}.yml"
