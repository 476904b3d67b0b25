"""Whether the flags of the README's ResNet-50 command train a small ResNet to Fashion-MNIST's published accuracy.

    apt-get install dataset-fashion-mnist
    python bench/sixteen_gpus_accuracy.py        about six minutes; needs root and Linux

The arithmetic is real. As in bench/sixteen_gpus.py, 4 pipelines of 4 stages run on two hosts, and one pipeline is a
straggler. The link is so slow that rounds span at least as many updates as they do there. The status is 1 if they span
fewer, or if the accuracy after the last epoch is too low.
"""

from __future__ import annotations

import argparse
import json
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from bench.forked_jobs import open_cluster  # noqa: E402
from bench.sixteen_gpus import BATCH, README, updates_per_round  # noqa: E402
from tests.helpers.netns import why_not  # noqa: E402

PUBLISHED_ACCURACY = 0.916
MIN_UPDATES_PER_ROUND = 3.0  # above those of ResNet-50 in bench/sixteen_gpus.py, on the stage that averages least
EPOCH_TIMEOUT_S = 300
JOB = (
    "train_resnet.py --dataset bench/fashion_models.py:images --model bench/fashion_models.py:resnet --channels-last "
    f"--placement device_list.py:pipe_4_4 --partition 1,1,2,1 --batch-size {BATCH} {README} "
    "--hetero slow:pipeline=3,factor=3 --heartbeat-timeout 120"
)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--epochs", type=int, default=6)
    parser.add_argument("--bandwidth", default="20mbit", help="the hosts' link, as a rate of tc")
    parser.add_argument("--out", type=Path, default=Path("out/sixteen-gpus-accuracy"))
    options = parser.parse_args()
    if reason := why_not():
        sys.exit(reason)
    out = options.out.resolve()
    out.mkdir(parents=True, exist_ok=True)
    metrics = out / "metrics.jsonl"
    command = [sys.executable, *JOB.split(), "--epochs", str(options.epochs), "--metrics", str(metrics)]
    with open_cluster() as cluster:
        cluster.limit(options.bandwidth)
        reports = cluster.train(command, out, timeout_s=EPOCH_TIMEOUT_S * options.epochs)

    for report in reports:
        batches = report.samples // BATCH
        span = updates_per_round(report)
        print(f"pipeline {report.pipeline}, stage {report.stage}: {batches} batches, {span:.1f} updates per round")
    events = map(json.loads, metrics.read_text().splitlines())
    accuracy = [event["acc"] for event in events if event["event"] == "validation"][-1]
    print(f"test accuracy {accuracy:.2%}; published {PUBLISHED_ACCURACY:.1%}")
    if max(map(updates_per_round, reports)) < MIN_UPDATES_PER_ROUND:
        sys.exit(f"rounds span fewer than {MIN_UPDATES_PER_ROUND} updates; give a lower --bandwidth")
    if accuracy < PUBLISHED_ACCURACY:
        sys.exit("the published accuracy was missed")


if __name__ == "__main__":
    main()
