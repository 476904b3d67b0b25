"""Sample efficiency at two global batch sizes: that of `bench/sample_efficiency.py`, and 8 times as large.

    apt-get install dataset-fashion-mnist
    python bench/batch_efficiency.py --text wiki.test.raw
    cp out/batch-efficiency/batch_efficiency.csv bench/ && make tables

Every measured run has 500 updates, and every row has three seeds. The learning rates are tuned for each batch size.
The synchronous one is tuned on all seeds, since one seed's best rate can be unstable on another.
Only the manual reads this table; `heturun plan` and `heturun simulate` use that of `bench/sample_efficiency.py`.

Repeating the command resumes it. To measure a setting again, delete its lines from the files runs-*.jsonl.
"""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from bench import sample_efficiency
from bench.efficiency_run import Setting
from bench.efficiency_tasks import TASKS
from bench.sample_efficiency import PRESETS, Study, set_up, write_table

BATCH_FACTORS = (1, 8)
UPDATES = {1: 500, 4: 500}  # by the number of stages
SEEDS = 3
SETTINGS = (
    PRESETS,
    PRESETS._replace(sync="preduce", updates_per_round=1),
    Setting(sync="preduce", replicas=4, updates_per_round=1, slowdown=3),
    Setting(sync="preduce", replicas=16, updates_per_round=1, slowdown=3),
    Setting(sync="int8", replicas=2),
)
COLUMNS = ("global_batch", *sample_efficiency.COLUMNS)


def main() -> None:
    data, out = set_up(__doc__, Path("out/batch-efficiency"))
    rows = []
    for name, path in data.items():
        for factor in BATCH_FACTORS:
            global_batch = factor * TASKS[name].global_batch
            task = TASKS[name]._replace(global_batch=global_batch)
            study = Study(name, task, path, out / f"runs-{global_batch}.jsonl", UPDATES, tuning_seeds=SEEDS)
            for setting in SETTINGS:
                row = {"global_batch": global_batch, **study.row(setting, SEEDS)}
                print(*(row.get(column) for column in COLUMNS), flush=True)
                rows.append(row)
                write_table(out / "batch_efficiency.csv", rows, COLUMNS)


if __name__ == "__main__":
    main()
