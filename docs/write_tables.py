"""Regenerate the tables in docs/ from the code's registries (`make tables`).

<!-- table models -->        everything between the two markers is replaced
| `--model` | description |
...
<!-- end -->
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from pathlib import Path

from pipeline.checkpointing.resume import table_as_markdown
from pipeline.cli import flags_as_markdown
from pipeline.compat.chocosgd.architectures import DATA, NETWORKS
from pipeline.core.config.optimizer import OPTIMIZERS
from pipeline.core.options.hetero_presets import PROFILES
from pipeline.core.registry import as_markdown
from pipeline.core.topologies.registry import TOPOLOGIES
from pipeline.datasets.registry import DATASETS, datasets_as_markdown
from pipeline.schedules.orders import SCHEDULES
from pipeline.sync.compression.registry import COMPRESSORS
from pipeline.sync.registry import SYNCHRONISERS
from pipeline.zoo.registry import MODELS


def networks_as_markdown() -> str:
    """Return the table of ChocoSGD's architectures and data sets with their heturun equivalents."""
    rows = [f"| `--arch` {name} | {network.doc} |" for name, network in NETWORKS.items()]
    names_by_doc: dict[str, list[str]] = {}
    for name, data in DATA.items():
        names_by_doc.setdefault(data.doc, []).append(name)
    rows += [f"| `--data` {', '.join(names)} | {doc} |" for doc, names in names_by_doc.items()]
    return "\n".join(["| ChocoSGD | heturun |", "|---|---|", *rows])


def models_as_markdown() -> str:
    """Return the table of the values of --model."""
    return as_markdown("| `--model` | description |", ((name, model) for name, model in MODELS.items() if model.task))


def profiles_as_markdown() -> str:
    """Return the table of the presets of --hetero."""
    rows = (f"| `{name}` | {description} |" for name, description in PROFILES.items())
    return "\n".join(["| `--hetero` | scenario |", "|---|---|", *rows])


def topologies_as_markdown() -> str:
    """Return the table of the values of --topology."""
    return as_markdown("| `--topology` | graph, and the numbers of replicas that it allows |", TOPOLOGIES.items())


def synchronisers_as_markdown() -> str:
    """Return the table of the values of --sync."""
    return as_markdown("| `--sync` | algorithm |", SYNCHRONISERS.items())


def memory_as_markdown() -> str:
    """Return the table of each synchroniser's memory, in copies of a stage's weights."""
    rows = (
        f"| `{name}` | {' | '.join(f'{copies:g}' for copies in entry.footprint[:3])} |"
        for name, entry in SYNCHRONISERS.items()
    )
    header = "| `--sync` | during forward and backward | at an update | at a sync point |"
    return "\n".join([header, "|---|---:|---:|---:|", *rows])


def compressors_as_markdown() -> str:
    """Return the table of the values of --compressor."""
    return as_markdown("| `--compressor` | what is sent |", COMPRESSORS.items())


def schedules_as_markdown() -> str:
    """Return the table of the values of --pipeline."""
    rows = (f"| `{name}` | {schedule.doc} |" for name, schedule in SCHEDULES.items())
    return "\n".join(["| `--pipeline` | schedule |", "|---|---|", *rows])


def optimisers_as_markdown() -> str:
    """Return the table of the values of --optimizer."""
    rows = (f"| `{name}` | {entry.help} |" for name, entry in OPTIMIZERS.items())
    return "\n".join(["| `--optimizer` | update rule |", "|---|---|", *rows])


TABLES: Mapping[str, Callable[[], str]] = {
    "chocosgd": networks_as_markdown,
    "compressors": compressors_as_markdown,
    "datasets": datasets_as_markdown,
    "memory": memory_as_markdown,
    "models": models_as_markdown,
    "options": lambda: flags_as_markdown({"resnet": DATASETS["images"], "bert": DATASETS["tokens"]}),
    "optimisers": optimisers_as_markdown,
    "profiles": profiles_as_markdown,
    "resume": table_as_markdown,
    "schedules": schedules_as_markdown,
    "synchronisers": synchronisers_as_markdown,
    "topologies": topologies_as_markdown,
}
PLACE = re.compile(r"(<!-- table (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)


def with_tables(page: str) -> str:
    """Return the text of a page with its generated tables brought up to date."""
    return PLACE.sub(lambda found: f"{found[1]}\n{TABLES[found[2]]()}\n\n{found[3]}", page)


if __name__ == "__main__":
    for path in sorted(Path(__file__).resolve().parent.rglob("*.md")):
        path.write_text(with_tables(path.read_text(encoding="utf-8")), encoding="utf-8")
