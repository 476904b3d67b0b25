"""What a sample teaches under each schedule and synchroniser, relative to synchronous training.

    apt-get install dataset-fashion-mnist
    python bench/sample_efficiency.py --text wiki.test.raw
    cp out/sample-efficiency/sample_efficiency.csv pipeline/planning/ && make tables

A run's sample efficiency is the number of samples with which a complete synchronous run reaches its final validation
loss, over its own samples. The runs are those of `examples/algorithms.py`, on one thread. The optimisers, the
accumulation and the batches in flight are those of the two presets on 4 stages x 4 pipelines, except in the rows of
PipeDream without a preset.

Repeating the command resumes it. To measure a setting again, delete its lines from runs.jsonl.
"""

import argparse
import csv
import json
import math
import statistics
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path

import torch

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from bench.efficiency_run import Setting, final_loss
from bench.efficiency_tasks import TASKS, Task
from pipeline.cluster.malloc_tuning import keep_freed_memory
from pipeline.core.all_reduce_codecs import CODECS

UPDATES = {1: 2000, 4: 500}  # by the number of stages
UPDATES_WITHOUT_PRESET = 1000
RATE_FACTORS = (1, 1 / 2, 1 / 4, 1 / 8)  # of the synchronous rate; PipeDream without a preset tries at least these
TUNING_UPDATES = 200
TUNING_MARGIN = 0.005  # of the loss; a smaller lead is noise, and no reason to leave the synchronous rate
SHORTER = (0.75, 0.5, 0.25, 0.125)  # lengths of the synchronous runs, relative to the run that is measured
LONGER = (1.5, 2.0, 3.0)

SYNCHRONOUS = Setting()
PIPEDREAM = Setting("pipedream", stages=4, accumulate=8, extra_in_flight=2, replicas=4)
PRESETS = PIPEDREAM._replace(predict_weights=1)
HETPIPE = PRESETS._replace(schedule="hetpipe", sync="hetpipe", updates_per_round=2, staleness=1)
TYPED = Setting("pipedream", stages=4, replicas=4)
WITHOUT_PRESET = (
    TYPED._replace(predict_weights=1),
    TYPED,
    TYPED._replace(predict_weights=1, sync="preduce", updates_per_round=1),
    TYPED._replace(sync="preduce", updates_per_round=1),
)
WITH_THREE_SEEDS = (
    PRESETS,
    PRESETS._replace(sync="preduce", updates_per_round=1),
    PRESETS._replace(sync="preduce", updates_per_round=1, slowdown=3),
    Setting(sync="preduce", replicas=4, updates_per_round=3),
    Setting(sync="preduce", replicas=16, updates_per_round=3),
    Setting(sync="preduce", replicas=4, updates_per_round=3, slowdown=3),
    Setting(sync="int8", replicas=2),
    Setting(sync="int8", replicas=4),
    Setting(sync="bf16", replicas=16),
    PRESETS._replace(sync="preduce-int8", updates_per_round=1),
    HETPIPE,
)
# In the order of measurement, so that an unfinished table has the rows that are needed most.
FIRST = (
    *WITH_THREE_SEEDS[:3],
    PRESETS._replace(sync="adpsgd", updates_per_round=1),
    PRESETS._replace(sync="local_sgd", updates_per_round=4),
    HETPIPE._replace(predict_weights=0),
    PIPEDREAM,
    PIPEDREAM._replace(accumulate=1),
    Setting("2bw", stages=4, replicas=4),
    *WITH_THREE_SEEDS[3:],
    Setting(sync="preduce", replicas=16, updates_per_round=1),
    Setting(sync="local_sgd", replicas=16, updates_per_round=4),
    Setting(sync="powersgd", replicas=16),
    Setting(sync="ef_sgd", replicas=4),
)
LAST = (
    Setting(sync="local_sgd", replicas=16, updates_per_round=16),
    Setting(sync="preduce", replicas=4, updates_per_round=1),
    Setting(sync="preduce", replicas=16, updates_per_round=3, slowdown=3),
    Setting(sync="preduce", replicas=16, updates_per_round=1, slowdown=3),
    Setting(sync="preduce", replicas=4, updates_per_round=1, slowdown=3),
    Setting(sync="local_sgd", replicas=4, updates_per_round=4),
    Setting(sync="preduce", replicas=4),
    Setting(sync="adpsgd", replicas=4, updates_per_round=1),
    PRESETS._replace(sync="preduce"),
    PRESETS._replace(sync="preduce", updates_per_round=3),
    PRESETS._replace(sync="preduce", updates_per_round=3, slowdown=3),
    PRESETS._replace(sync="adpsgd", updates_per_round=1, slowdown=3),
    Setting(sync="ef_sgd", replicas=16),
    Setting(sync="local_sgd", replicas=4, updates_per_round=16),
    PRESETS._replace(sync="local_sgd", updates_per_round=16),
    HETPIPE._replace(staleness=0),
    HETPIPE._replace(staleness=0, predict_weights=0),
    Setting(sync="adpsgd", replicas=16, updates_per_round=1),
)
COLUMNS = ("model", *Setting._fields, "efficiency", "lowest", "highest", "seeds", "updates", "learning_rate", "loss")


def sample_efficiency(loss: float, synchronous_loss: Callable[[float], float]) -> float:
    """Return the length of the synchronous run that ends at `loss`, interpolated on a logarithmic axis.

    It is NaN if no two lengths enclose the loss.
    """
    length = 1.0
    for next_length in SHORTER if loss > synchronous_loss(1.0) else LONGER:
        near = synchronous_loss(length)
        far = synchronous_loss(next_length)
        if min(near, far) <= loss <= max(near, far):
            return length * (next_length / length) ** ((loss - near) / (far - near))
        length = next_length
    return math.nan


def tuned_rate(loss_at: Callable[[float], float], rate: float) -> float:
    """Return the nearest learning rate that beats both its half and its double."""
    while (best := min((rate, rate / 2, rate * 2), key=loss_at)) != rate:
        rate = best
    return rate


class Study:
    """The runs of one model at one global batch size. Each is made once.

    Args:
        runs: the file to which each run's loss is appended. Its lines omit the batch size, so each size needs a file.
        updates: the length of a measured run, by its number of stages.
        tuning_seeds: the synchronous learning rate has the lowest mean loss over this many seeds.
    """

    def __init__(
        self, name: str, task: Task, data: Path, runs: Path, updates: Mapping[int, int], *, tuning_seeds: int = 1
    ) -> None:
        self._tuning_seeds = tuning_seeds
        self._name = name
        self._task = task
        self._data = task.data(data)
        self._runs = runs
        self._updates = updates
        self._losses = {}
        runs.touch()
        for line in runs.read_text().splitlines():
            run = json.loads(line)
            if run["model"] == name:
                self._losses[Setting(**run["setting"]), run["updates"], run["rate"], run["seed"]] = run["loss"]

    def row(self, setting: Setting, seeds: int, *, fixed_rate: float | None = None) -> dict[str, object]:
        """Return a setting's row of the table. A fixed rate replaces the tuned ones, also in the synchronous runs."""
        updates = UPDATES_WITHOUT_PRESET if setting in WITHOUT_PRESET else self._updates[setting.stages]
        rate = fixed_rate or self.rate(setting)
        synchronous_rate = fixed_rate or self.synchronous_rate(updates)
        losses = [self.loss(setting, updates, rate, seed) for seed in range(seeds)]
        efficiencies = [self.efficiency(loss, updates, synchronous_rate, seed) for seed, loss in enumerate(losses)]

        row = {"model": self._name, **setting._asdict(), "seeds": seeds, "updates": updates}
        row |= {"learning_rate": f"{rate:g}", "loss": f"{statistics.median(losses):.4f}"}
        if not any(map(math.isnan, efficiencies)):
            for column, statistic in (("efficiency", statistics.median), ("lowest", min), ("highest", max)):
                row[column] = f"{statistic(efficiencies):.2f}"
        return row

    def efficiency(self, loss: float, updates: int, rate: float, seed: int) -> float:
        return sample_efficiency(loss, lambda length: self.loss(SYNCHRONOUS, round(length * updates), rate, seed))

    def synchronous_rate(self, updates: int) -> float:
        def mean_loss(rate: float) -> float:
            return statistics.fmean(self.loss(SYNCHRONOUS, updates, rate, seed) for seed in range(self._tuning_seeds))

        return tuned_rate(mean_loss, self._task.first_rate)

    def rate(self, setting: Setting) -> float:
        """Return the synchronous rate, or its half or its double if that is clearly better in a short run.

        PipeDream without a preset may need a far lower rate, so it is tuned by complete runs.
        """
        if setting in WITHOUT_PRESET:
            loss_at = partial(self.loss, setting, UPDATES_WITHOUT_PRESET)
            rates = [factor * self.synchronous_rate(UPDATES_WITHOUT_PRESET) for factor in RATE_FACTORS]
            return tuned_rate(loss_at, min(rates, key=loss_at))
        if setting.sync in CODECS:  # `heturun plan` proposes these without changing the rate
            return self.synchronous_rate(self._updates[setting.stages])
        if setting.sync == "preduce-int8":
            return self.rate(setting._replace(sync="preduce"))
        short_rate = self.synchronous_rate(TUNING_UPDATES)
        losses = {factor: self.loss(setting, TUNING_UPDATES, factor * short_rate) for factor in (1, 0.5, 2)}
        losses[1] *= 1 - TUNING_MARGIN
        return min(losses, key=losses.__getitem__) * self.synchronous_rate(self._updates[setting.stages])

    def loss(self, setting: Setting, updates: int, rate: float, seed: int = 0) -> float:
        key = (setting, updates, rate, seed)
        if key not in self._losses:
            started = time.process_time()
            self._losses[key] = final_loss(self._task, self._data, setting, updates=updates, rate=rate, seed=seed)
            run = {"model": self._name, "setting": setting._asdict(), "updates": updates, "rate": rate, "seed": seed}
            run |= {"loss": self._losses[key], "cpu_s": round(time.process_time() - started)}
            with self._runs.open("a") as file:
                print(json.dumps(run), file=file)
        return self._losses[key]


def write_table(path: Path, rows: Iterable[dict[str, object]], columns: Sequence[str] = COLUMNS) -> None:
    with path.open("w", newline="") as file:
        writer = csv.DictWriter(file, columns, lineterminator="\n")
        writer.writeheader()
        writer.writerows(rows)


def measure(studies: Sequence[Study], table: Path) -> None:
    """Measure all settings on all models, and write the table again after each setting."""
    plan = [(setting, 3) for setting in WITHOUT_PRESET]
    plan += [(setting, 1) for setting in FIRST]
    plan += [(setting, 3) for setting in WITH_THREE_SEEDS]
    plan += [(setting, 1) for setting in LAST]
    rows = {}
    for setting, seeds in plan:
        for study in studies:
            rows[setting, study] = study.row(setting, seeds)
            print(*(rows[setting, study].get(column) for column in COLUMNS), flush=True)
        write_table(table, rows.values())


def set_up(description: str, default_out: Path) -> tuple[dict[str, Path], Path]:
    """Parse the command line and configure torch; return each model's data and the output directory."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--text", type=Path, required=True, help="about 1 MB of text, such as WikiText-2's test split")
    parser.add_argument("--images", type=Path, default=Path("/usr/share/datasets/fashion-mnist"))
    parser.add_argument("--out", type=Path, default=default_out)
    options = parser.parse_args()
    data = {"transformer": options.text, "resnet": options.images}
    for path in data.values():
        if not path.exists():
            parser.error(f"{path} does not exist; see --help for the required data")

    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    keep_freed_memory()
    options.out.mkdir(parents=True, exist_ok=True)
    return data, options.out


def main() -> None:
    data, out = set_up(__doc__, Path("out/sample-efficiency"))
    studies = [Study(name, TASKS[name], path, out / "runs.jsonl", UPDATES) for name, path in data.items()]
    measure(studies, out / "sample_efficiency.csv")


if __name__ == "__main__":
    main()
