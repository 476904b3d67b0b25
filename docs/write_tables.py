"""Regenerate the tables in docs/ from the code's registries and parsers, and the sample efficiencies (`make tables`).

<!-- table models -->        everything between the two markers is replaced
| `--model` | description |
...
<!-- end -->
"""

import argparse
import csv
import os
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path
from types import MappingProxyType

from heturun.commands.run import parser as launcher_parser
from pipeline.checkpointing.resume import table_as_markdown
from pipeline.cli import GROUPS, accepted_names, flag_description, format_default
from pipeline.compat.chocosgd.architectures import DATA, NETWORKS
from pipeline.core.config.optimizer import OPTIMIZERS
from pipeline.core.options.flags import Flag, option
from pipeline.core.options.hetero_presets import PROFILES
from pipeline.core.registry import RegistryEntry
from pipeline.core.topologies.registry import TOPOLOGIES
from pipeline.datasets.registry import DATASETS
from pipeline.errors import UserError
from pipeline.placement import load_placement
from pipeline.schedules.orders import SCHEDULES
from pipeline.settings import TASKS, Settings, default_settings
from pipeline.sync.compression.registry import COMPRESSORS
from pipeline.sync.registry import SYNCHRONISERS
from pipeline.train.checks.unequal import check_unequal
from pipeline.zoo.registry import MODELS

DOCS = Path(__file__).resolve().parent
EFFICIENCIES = DOCS.parent / "pipeline/planning/sample_efficiency.csv"
BATCH_EFFICIENCIES = DOCS.parent / "bench/batch_efficiency.csv"
PREDICTION_RULES = DOCS.parent / "bench/prediction_rules.csv"
EFFICIENCIES_AT_SDPIPE_RATES = DOCS.parent / "bench/prediction_at_sdpipe_rates.csv"
MOST_LISTED_NAMES = 12  # most names listed in a cell of the manual's table
TABLES_OF_CHOICES = {"model": "models", "sync": "synchronisers", "compressor": "compressors", "topology": "topologies"}
MEASURED_SYNCHRONISERS = {  # in the order of the table's rows
    "allreduce": "all-reduce",
    "bf16": "all-reduce with `bf16`",
    "int8": "all-reduce with `int8`",
    "ef_sgd": "`ef_sgd` with `int8`",
    "powersgd": "PowerSGD, compressing about 7-fold",
    "preduce": "partial reduce",
    "preduce-int8": "partial reduce with `int8`",
    "adpsgd": "AD-PSGD",
    "local_sgd": "local SGD",
    "hetpipe": "HetPipe",
}
CORE_METHODS = {
    "all-reduce": {},
    "partial reduce, `--preduce`": {"sync": "preduce"},
    "AD-PSGD, `--adpsgd`": {"sync": "adpsgd"},
    "local SGD, `--local-sgd`": {"sync": "local_sgd"},
    "HetPipe, `--pipeline hetpipe`": {"sync": "hetpipe"},
    "gradient compression, `--sync ef_sgd`": {"sync": "ef_sgd"},
}
COMBINED_OPTIONS = {
    "`int8`, `bf16`": {"compressor": "int8"},
    "other compressors": {"compressor": "top-k"},
    "unequal pipelines": {"placement": "1+3"},
    "unequal batches": {"batch_sizes": (8, 24), "batch_size": 24},
    "1F1B, zero bubble": {"pipeline": "zb-h1"},
    "PipeDream": {"pipeline": "pipedream"},
    "`--predict-weights`": {"pipeline": "pipedream", "predict_weights": True},
}


def page_with(table: str) -> Path:
    """Return the page that shows a generated table."""
    for path in sorted(DOCS.rglob("*.md")):
        if f"<!-- table {table} -->" in path.read_text(encoding="utf-8"):
            return path
    raise LookupError(f"no page in {DOCS} has <!-- table {table} -->")


def as_markdown(heading: str, entries: Iterable[tuple[str, RegistryEntry]]) -> str:
    """Return a Markdown table of names and descriptions; names with the same description share a row."""
    rows: dict[str, list[str]] = {}
    for name, entry in entries:
        names = rows.setdefault(entry.help, [])
        names += [] if name in names else [name]
    lines = [f"| {', '.join(f'`{name}`' for name in names)} | {text} |" for text, names in rows.items()]
    return "\n".join([heading, "|---|---|", *lines])


def flags_as_markdown(
    data_sets: Mapping[str, Collection[str]] = MappingProxyType({}), pages: Mapping[str, str] = MappingProxyType({})
) -> str:
    """Return one Markdown table per group of options: option, default (ResNet / BERT), description.

    Args:
        data_sets: task -> the names of its data sets.
        pages: field -> the page that lists its choices; a link to it replaces a long list.
    """
    return "\n\n".join(
        "\n".join(
            [
                f"### {title.capitalize()}\n\n| option | default | description |\n|---|---|---|",
                *(row for flag in flags for row in flag_rows(flag, data_sets, pages.get(flag.field))),
            ]
        )
        for title, flags in GROUPS.items()
    )


def flag_rows(flag: Flag, data_sets: Mapping[str, Collection[str]], page: str | None) -> Iterator[str]:
    """Yield the table row of a flag, or one row per task if the descriptions differ."""
    tasks_by_text: dict[str, list[str]] = {}  # description -> tasks
    for task in filter(flag.applies_to, TASKS):
        names = accepted_names(flag, task, data_sets.get(task, ()))
        tasks_by_text.setdefault(markdown_description(flag, names, page), []).append(task)
    for text, tasks in tasks_by_text.items():
        defaults = [format_default(getattr(default_settings(task), flag.field)) for task in tasks]
        value = " / ".join(dict.fromkeys(word for word in defaults if word))
        only = "" if len(tasks) == len(TASKS) else f" ({', '.join(tasks)})"
        alias = f", `{option(flag.alias)}`" if flag.alias else ""
        yield f"| `{option(flag.field)}`{alias}{only} | {value} | {text} |"


def markdown_description(flag: Flag, names: Collection[str], page: str | None) -> str:
    """Return a flag's description for the manual, with a link to `page` in place of a long list of names."""
    if page is not None and len(names) > MOST_LISTED_NAMES:
        return flag_description(flag, [f"[one of {len(names)}]({page})"])
    return flag_description(flag, [f"`{name}`" for name in names])


def options_as_markdown() -> str:
    """Return the tables of the training options, which link to the tables of their longest lists of choices."""
    directory = page_with("options").parent
    pages = {field: os.path.relpath(page_with(table), directory) for field, table in TABLES_OF_CHOICES.items()}
    return flags_as_markdown({"resnet": DATASETS["images"], "bert": DATASETS["tokens"]}, pages)


def launcher_row(action: argparse.Action) -> str:
    """Return the table row of one of the launcher's options."""
    spellings = list(action.option_strings)
    if action.metavar:
        spellings[-1] += f" {action.metavar}"
    description = action.help
    if action.choices:
        choices = ", ".join(f"`{choice}`" for choice in action.choices)
        description = f"{description}. Choices: {choices}"
    cell = ", ".join(f"`{spelling}`" for spelling in spellings)
    return f"| {cell} | {description} |"


def launcher_as_markdown() -> str:
    """Return one table for each group of the launcher's options."""
    tables = []
    for group in launcher_parser()._action_groups:  # argparse has no public list of its groups
        rows = [launcher_row(action) for action in group._group_actions if action.option_strings]
        if not rows:
            continue
        title = group.title or ""
        if title == "options":  # argparse's name for those without a group
            title = "general"
        heading = f"### {title[:1].upper()}{title[1:]}\n"
        tables.append("\n".join([heading, "| option | description |", "|---|---|", *rows]))
    return "\n\n".join(tables)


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


def datasets_as_markdown() -> str:
    """Return the table of the values of --dataset."""
    entries = [item for table in DATASETS.values() for item in table.items()]
    return as_markdown("| `--dataset` | what it reads |", entries)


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


def works(options: Mapping[str, object]) -> bool:
    """Return whether the checks of a job's options and of its layout pass."""
    try:
        settings = Settings(**{"placement": "2x2", **options})
        check_unequal(settings, load_placement(settings.placement, directory=DOCS))
    except UserError:
        return False
    return True


def combination_cell(method: Mapping[str, object], option: Mapping[str, object]) -> str:
    """Return whether a method takes an option: under all schedules that it has, only under 1F1B, or not at all."""
    schedules = [name for name in ("1f1b", "pipedream") if works({"pipeline": name, **method})]
    suited = [name for name in schedules if works({"pipeline": name, **method, **option})]
    if suited == schedules:
        return "yes"
    if suited:
        return "not under PipeDream"
    return "no"


def combinations_as_markdown() -> str:
    """Return the table of the options that each core method takes."""
    lines = [f"| method | {' | '.join(COMBINED_OPTIONS)} |", "|---" * (1 + len(COMBINED_OPTIONS)) + "|"]
    for name, method in CORE_METHODS.items():
        cells = [combination_cell(method, option) for option in COMBINED_OPTIONS.values()]
        lines.append(f"| {name} | {' | '.join(cells)} |")
    return "\n".join(lines)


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


def measured_layout(row: Mapping[str, str]) -> str:
    layout = f"{row['stages']}x{row['replicas']}"
    if row["sync"] == "int8":  # the replicas of a host add exactly
        return f"1 stage on {row['replicas']} hosts"
    if row["schedule"] == "2bw":
        return f"{layout}, 2BW"
    if row["schedule"] == "pipedream" and row["extra_in_flight"] == "0":
        return f"{layout}, no preset" if row["predict_weights"] == "1" else f"{layout}, no preset or prediction"
    if row["schedule"] == "dp" or row["predict_weights"] == "1":
        return layout
    if row["accumulate"] == "1":
        return f"{layout}, no accumulation or prediction"
    return f"{layout}, no prediction"


def measured_synchroniser(row: Mapping[str, str]) -> str:
    words = [MEASURED_SYNCHRONISERS[row["sync"]]]
    length = row["updates_per_round"]
    if row["sync"] == "local_sgd":
        words.append(f"{length} steps")
    elif row["sync"] in ("preduce", "preduce-int8"):
        words.append({"0": "blocking", "1": "short rounds", "3": "long rounds"}[length])
    elif row["sync"] == "hetpipe":
        words.append(f"staleness {row['staleness']}")
    if row["slowdown"] != "1":
        words.append("straggler")
    return ", ".join(words)


def efficiencies_as_markdown(table: Path, column_of: Callable[[Mapping[str, str]], str]) -> str:
    """Return a table of sample efficiencies, in which `column_of` gives each measurement's heading."""

    def position(row: Mapping[str, str]) -> list[int]:
        sizes = [int(row[column]) for column in ("replicas", "updates_per_round", "slowdown")]
        return [-int(row["stages"]), list(MEASURED_SYNCHRONISERS).index(row["sync"]), *sizes]

    measurements = list(csv.DictReader(table.read_text().splitlines()))
    columns = list(dict.fromkeys(map(column_of, measurements)))
    cells: dict[str, dict[str, str]] = {}
    for row in sorted(measurements, key=position):
        cell = row["efficiency"] or "under 0.13"
        if row["seeds"] != "1":
            cell += f" ({row['lowest']} to {row['highest']})"
        cells.setdefault(f"{measured_synchroniser(row)} | {measured_layout(row)}", {})[column_of(row)] = cell
    lines = [f"| synchroniser | stages x replicas | {' | '.join(columns)} |", "|---|---|" + "---:|" * len(columns)]
    for setting, by_column in cells.items():
        lines.append(f"| {setting} | {' | '.join(by_column[column] for column in columns)} |")
    return "\n".join(lines)


def measured_model(row: Mapping[str, str]) -> str:
    return {"transformer": "transformer", "resnet": "ResNet"}[row["model"]]


def measured_model_and_batch(row: Mapping[str, str]) -> str:
    return f"{measured_model(row)}, batch {row['global_batch']}"


def prediction_rules_as_markdown() -> str:
    """Return the validation losses of each recipe without prediction, and under the two forms of the last-step rule."""
    cells: dict[str, list[str]] = {}
    for row in csv.DictReader(PREDICTION_RULES.read_text().splitlines()):
        loss, lowest, highest = (f"{float(row[column]):.2f}" for column in ("loss", "lowest", "highest"))
        cells.setdefault(f"{measured_model(row)} | {row['variant']}", []).append(f"{loss} ({lowest} to {highest})")
    lines = [f"| {recipe} | {' | '.join(losses)} |" for recipe, losses in cells.items()]
    return "\n".join(["| model | with | no prediction | w + s | second order |", "|---|---|---:|---:|---:|", *lines])


TABLES: Mapping[str, Callable[[], str]] = {
    "batch_efficiency": partial(efficiencies_as_markdown, BATCH_EFFICIENCIES, measured_model_and_batch),
    "chocosgd": networks_as_markdown,
    "combinations": combinations_as_markdown,
    "compressors": compressors_as_markdown,
    "datasets": datasets_as_markdown,
    "efficiency": partial(efficiencies_as_markdown, EFFICIENCIES, measured_model),
    "efficiency_at_sdpipe_rates": partial(efficiencies_as_markdown, EFFICIENCIES_AT_SDPIPE_RATES, measured_model),
    "launcher": launcher_as_markdown,
    "memory": memory_as_markdown,
    "models": models_as_markdown,
    "options": options_as_markdown,
    "optimisers": optimisers_as_markdown,
    "prediction_rules": prediction_rules_as_markdown,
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
    for path in sorted([*DOCS.rglob("*.md"), *DOCS.parent.glob("examples/*/README.md")]):
        path.write_text(with_tables(path.read_text(encoding="utf-8")), encoding="utf-8")
