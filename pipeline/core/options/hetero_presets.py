"""Built-in presets of --hetero: NAME is config/hetero/NAME.yml. To add one, add the file and a line here."""

PROFILES: dict[str, str] = {
    "last_stage": "the last stage takes 1.55 times as long as the others, as when the loss is expensive",
    "gc": "Python garbage-collection pauses, at different times in each process",
    "sequences": "batches of sequences that differ in length",
    "bad_worker": "the last pipeline becomes three times slower after the first ten minutes",
    "neighbours": "noisy neighbours in a cloud: slowdowns that last seconds, minutes or hours",
    "spot": "spot instances: pipelines are preempted after hours and return after minutes, with `--max-restarts`",
    "flapping": "links between stages that are 4 to 10 times slower for 10 to 60 s, at random times",
    "one_slow": "the last pipeline runs at a fifth of the speed, and every worker pauses occasionally",
    "busy_host": "another job slows down host w1 for a minute, starting half a minute into training",
    "changing": "speeds of pipelines 0 and 1 that change over time, from a file",
}
NEEDS = {  # what a job must have for the preset to have an effect
    "flapping": "links",
    "spot": "processes",
    "busy_host": "host w1",
    "changing": "pipelines",
}
FOLDER = "config/hetero"


def file_of(name: str) -> str:
    """Return the path of a preset, relative to the project directory."""
    return f"{FOLDER}/{name}.yml"
