"""Writes the tables that are read off the code into the pages: make tables.

<!-- table models -->        what stands between the two lines is replaced
| `--model` | what it is |
...
<!-- end -->
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Mapping
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))  # where datasets/ lies

from pipeline.cli import flags_as_markdown
from pipeline.compat.chocosgd.architectures import networks_as_markdown
from pipeline.core.options.hetero_presets import profiles_as_markdown
from pipeline.core.topologies.registry import topologies_as_markdown
from pipeline.datasets.registry import DATASETS, datasets_as_markdown
from pipeline.models.registry import models_as_markdown
from pipeline.sync.compression.registry import compressors_as_markdown
from pipeline.sync.registry import synchronisers_as_markdown
from pipeline.train.checkpointing.resume import table_as_markdown

TABLES: Mapping[str, Callable[[], str]] = {
    "chocosgd": networks_as_markdown,
    "compressors": compressors_as_markdown,
    "datasets": datasets_as_markdown,
    "models": models_as_markdown,
    "options": lambda: flags_as_markdown({"resnet": DATASETS["images"], "bert": DATASETS["tokens"]}),
    "profiles": profiles_as_markdown,
    "resume": table_as_markdown,
    "synchronisers": synchronisers_as_markdown,
    "topologies": topologies_as_markdown,
}
PLACE = re.compile(r"(<!-- table (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)


def with_tables(page: str) -> str:
    """A page with its tables as the code has them now."""
    return PLACE.sub(lambda found: f"{found[1]}\n{TABLES[found[2]]()}\n\n{found[3]}", page)


if __name__ == "__main__":
    for path in sorted(Path(__file__).resolve().parent.glob("*.md")):
        path.write_text(with_tables(path.read_text(encoding="utf-8")), encoding="utf-8")
