"""Where the second-order prediction helps PipeDream without accumulation, on the models of `sample_efficiency.py`.

    apt-get install dataset-fashion-mnist
    python bench/weight_prediction.py --text wiki.test.raw
    cp out/weight-prediction/*.csv bench/ && make tables

prediction_rules.csv has the validation loss of other optimisers, of bfloat16 weights and of HetPipe under three rules:
no prediction, the last step repeated once, and second order. Each cell's learning rate is tuned on the first seed.
prediction_at_sdpipe_rates.csv has one seed's sample efficiency where all runs, synchronous or not, keep SDPipe's rates.

Repeating the command resumes it. To measure a setting again, delete its lines from runs.jsonl.
"""

import statistics
import sys
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import torch

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from bench.efficiency_run import Setting
from bench.efficiency_tasks import BYTES, CONTEXT, TASKS, WIDTH, Task
from bench.sample_efficiency import TYPED, UPDATES, WITHOUT_PRESET, Study, set_up, tuned_rate, write_table
from pipeline.stage.optim.lamb import Lamb
from pipeline.stage.optim.muon import MuonWithAdamW
from pipeline.stage.optim.mxnet import SignMomentum

SEEDS = 3
SDPIPE_RATES = {"transformer": 1e-5, "resnet": 0.01}
RULES = ("none", "last step", "second order")
COLUMNS = ("variant", "model", "rule", "loss", "lowest", "highest", "learning_rate")


class Variant(NamedTuple):
    """A change to one of the models' recipes. With `is_tuned=False`, it keeps the task's first rate."""

    name: str
    model: str
    task: Task
    setting: Setting = TYPED
    is_tuned: bool = True


def muon(groups: Sequence[dict]) -> torch.optim.Optimizer:
    """Return Muon for a stage of the transformer. The embeddings and the head, with their own shapes, get AdamW."""
    matrices = groups[0]["params"]
    has_embeddings = matrices[1].shape == (CONTEXT, WIDTH)
    has_head = matrices[-1].shape == (WIDTH, BYTES)
    hidden = [str(index) for index in range(2 * has_embeddings, len(matrices) - has_head)]
    named = [group | {"param_names": [str(index) for index in range(len(group["params"]))]} for group in groups]
    return MuonWithAdamW(
        named, lr=0.0, weight_decay=0.02, momentum=0.95, betas=(0.9, 0.98), eps=1e-6, fused=True, hidden=hidden
    )


def variants() -> Iterator[Variant]:
    transformer = TASKS["transformer"]
    yield Variant("Muon", "transformer", transformer._replace(optimizer=muon, needs_shapes=True))
    for model, task in TASKS.items():
        lamb = partial(Lamb, lr=0.0, weight_decay=0.02)
        yield Variant("LAMB", model, task._replace(optimizer=lamb, needs_shapes=True, first_rate=0.01))
        yield Variant("Signum", model, task._replace(optimizer=partial(SignMomentum, lr=0.0), first_rate=0.001))
        task = task._replace(first_rate=task.first_rate / 2)
        yield Variant(
            "HetPipe", model, task, TYPED._replace(schedule="hetpipe", sync="hetpipe", updates_per_round=4, staleness=1)
        )
        task = task._replace(weight_dtype=torch.bfloat16)
        yield Variant("bfloat16", model, task)
        # Most steps are then smaller than a weight's last place, so a recorded step is mostly rounding noise.
        yield Variant("bfloat16, low rate", model, task._replace(first_rate=task.first_rate / 32), is_tuned=False)


def rule_row(variant: Variant, rule: str, data: Path, runs: Path) -> dict[str, object]:
    task = variant.task if rule == "second order" else variant.task._replace(horizon=0)
    study = Study(f"{variant.model}, {variant.name}, {rule}", task, data, runs, UPDATES)
    setting = variant.setting._replace(predict_weights=int(rule != "none"))
    loss_at = partial(study.loss, setting, UPDATES[setting.stages])
    rate = tuned_rate(loss_at, task.first_rate) if variant.is_tuned else task.first_rate
    losses = [loss_at(rate, seed) for seed in range(SEEDS)]
    row: dict[str, object] = {
        "variant": variant.name,
        "model": variant.model,
        "rule": rule,
        "learning_rate": f"{rate:g}",
    }
    for column, statistic in (("loss", statistics.median), ("lowest", min), ("highest", max)):
        row[column] = f"{statistic(losses):.4f}"
    return row


def measure_rules(data: Mapping[str, Path], out: Path) -> None:
    rows = []
    for variant in variants():
        for rule in RULES:
            rows.append(rule_row(variant, rule, data[variant.model], out / "runs.jsonl"))
            print(*rows[-1].values(), flush=True)
            write_table(out / "prediction_rules.csv", rows, COLUMNS)


def measure_sdpipe_rates(data: Mapping[str, Path], out: Path) -> None:
    studies = {model: Study(model, TASKS[model], path, out / "runs.jsonl", UPDATES) for model, path in data.items()}
    rows = []
    for setting in WITHOUT_PRESET:
        for model, study in studies.items():
            rows.append(study.row(setting, seeds=1, fixed_rate=SDPIPE_RATES[model]))
            print(*rows[-1].values(), flush=True)
            write_table(out / "prediction_at_sdpipe_rates.csv", rows)


def main() -> None:
    data, out = set_up(__doc__, Path("out/weight-prediction"))
    measure_rules(data, out)
    measure_sdpipe_rates(data, out)


if __name__ == "__main__":
    main()
