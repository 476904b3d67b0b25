"""Synchronisers for slow links: how well they hide a link, the loss that they reach, and how soon.

    python bench/diloco.py link                                            about 3 minutes
    python bench/diloco.py bytes --text wiki.test.raw                      about 2 minutes per variant and seed
    python bench/diloco.py lora --text wiki.test.raw                       the same
    python bench/diloco.py lora --text wiki.test.raw --bandwidth 10mbit    all-reduce takes 5 minutes

`link` runs one emulated replica, with 20 MB of weights and steps of 100 ms, in each of two network namespaces. Busy
is the replicas' share of the time from the first step to the end of the last round. Bytes are all that crossed the
link, start-up included. The summed speed is what the replicas would train if neither ever waited.

`bytes` and `lora` train two replicas under `heturun compare`, so repeating the command resumes it. Their times mean
something only with --bandwidth, which puts each replica into a namespace. Namespaces need root and Linux.
"""

import argparse
import json
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from statistics import mean
from typing import NamedTuple

from huggingface_hub import snapshot_download

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from bench.simulate import ENVIRONMENT, HETURUN, run_job, training_command  # noqa: E402
from tests.helpers.link_delay import delayed  # noqa: E402
from tests.helpers.netns import NAMES, TwoHosts, two_hosts, why_not  # noqa: E402

CLUSTER = "nodes: [{host: w0, workers: 1, chief: true}, {host: w1, workers: 1}]"
LAYOUT = 'from pipeline.placement import rcpu\nmy_device = [[rcpu("w0", 0), rcpu("w1", 0)]]\n'
LORA_MODEL = "google/bert_uncased_L-2_H-128_A-2"  # that of masked_lora.py
LOCAL_SGD = "--local-sgd --local-steps 32"
FRAGMENTS = "--fragments 8 --overlap-steps 3"
STREAMING = f"{LOCAL_SGD} --outer diloco {FRAGMENTS} --compressor int8"
TUNED = "--outer-momentum 0.5 --outer-learning-rate 1"
VARIANTS = {
    "all-reduce": "--sync allreduce",
    "streaming-tuned": f"{STREAMING} {TUNED}",
    "streaming": STREAMING,
    "blocking-tuned": f"{LOCAL_SGD} --outer diloco {TUNED}",
    "blocking": f"{LOCAL_SGD} --outer diloco",
    "sparseloco": f"{LOCAL_SGD} --outer sparseloco {FRAGMENTS}",
    "local-sgd": LOCAL_SGD,
    "choco": "--sync parallel_choco --compressor sign",
}
LINK_VARIANTS = ("blocking", "streaming", "sparseloco")
EQUAL = "--emulate 33,67,20 --pipeline dp"
LINKS = {
    "equal": EQUAL,
    "slower": "--emulate 11,22.3,20 --microbatches 3,1 --hetero slow:pipeline=1,factor=3",
    "delay": EQUAL,
}


class Task(NamedTuple):
    """A training script, its flags, and a loss 1.5 % above all-reduce's final one on WikiText-2's test text."""

    script: str
    flags: str
    target_loss: float


TASKS = {
    "bytes": Task("bench/byte_transformer.py", "", 1.962),
    "lora": Task("bench/masked_lora.py", "--eval-steps 96", 3.47),
}


@contextmanager
def linked_hosts(bandwidth: str) -> Iterator[TwoHosts]:
    """Create two hosts whose link has this rate in each direction."""
    if reason := why_not():
        raise SystemExit(f"cannot emulate two hosts: {reason}")
    with two_hosts() as net:
        for host in NAMES:
            net.limit(host, bandwidth)
        yield net


def cluster_options(net: TwoHosts, folder: Path) -> list[str]:
    """Write the hosts' cluster file and ssh key to `folder`, and return the launcher's options for them."""
    cluster = folder / "cluster.yml"
    cluster.write_text(CLUSTER)
    # A comparison resumes only with the same options, and the hosts' own directory is new every time.
    key = shutil.copy(net.key, folder / "key")
    return ["-c", str(cluster), "-i", str(key)]


def placement_options(folder: Path) -> list[str]:
    """Write a layout with one replica on each host to `folder`, and return the script's options for it."""
    layout = folder / "layout.py"
    layout.write_text(LAYOUT)
    return ["--placement", f"{layout}:my_device"]


def use_of_link(net: TwoHosts, flags: str) -> tuple[float, float, int]:
    """Return the busy share, the share of the summed speeds, and the bytes on the link."""
    bytes_before = net.carried(NAMES[0])
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        script = training_command(["train_resnet.py", *placement_options(folder), *flags.split()])
        run_job(net.command(NAMES[0], [*HETURUN, *cluster_options(net, folder), *script]), folder)
        ranks = json.loads((folder / "out" / "summary.json").read_text(encoding="utf-8"))["ranks"]
    seconds = max(sum(end - start for start, end in rank["stretches"]) for rank in ranks)
    summed_speed = sum(rank["samples"] / rank["busy_s"] for rank in ranks)
    speed = sum(rank["samples"] for rank in ranks) / seconds
    busy = mean(rank["busy_s"] for rank in ranks) / seconds
    return busy, speed / summed_speed, net.carried(NAMES[0]) - bytes_before


def link(options: argparse.Namespace) -> int:
    names = {"equal": "equal", "slower": "one 3 times slower", "delay": f"{options.delay_ms:g} ms per round trip"}
    print("| replicas | | busy | of the summed speeds | MB | of the first's bytes |\n|---|---|---:|---:|---:|---:|")
    with linked_hosts(options.bandwidth) as net:
        for case in options.cases:
            first = 0
            with delayed(net, options.delay_ms / 2000) if case == "delay" else nullcontext():
                for name in options.variants:
                    busy, speed, sent = use_of_link(net, f"{LINKS[case]} {VARIANTS[name]} --max-steps {options.steps}")
                    first = first or sent
                    cells = f"{busy:.1%} | {speed:.1%} | {sent / 1e6:.1f} | {sent / first:.1%}"
                    print(f"| {names[case]} | {name} | {cells} |", flush=True)
    return 0


def compare(options: argparse.Namespace) -> int:
    """Train a task with each variant, and return the status of `heturun compare`."""
    task = TASKS[options.task]
    out = options.out.resolve() / f"{options.task}-{options.bandwidth or 'local'}"
    arguments = ["--target", f"loss={options.target_loss}", "--rounds", str(options.seeds), "--out", str(out)]
    for name in options.variants:
        arguments += ["--run", f"{name}: {VARIANTS[name]}"]
    flags = f"--microbatches 1 --heartbeat-timeout 60 {task.flags}"
    arguments += ["--", *training_command([task.script, str(options.text.resolve()), *flags.split()])]
    if options.bandwidth is None:
        arguments += ["--placement", "1x2"]
        return subprocess.call([*HETURUN, "compare", "-w", "2", "--launcher", "threads", *arguments], env=ENVIRONMENT)

    if options.task == "lora":
        # The hosts cannot reach the Hub.
        snapshot_download(LORA_MODEL, allow_patterns=["config.json", "model.safetensors", "vocab.txt"])
    out.parent.mkdir(parents=True, exist_ok=True)
    arguments += placement_options(out.parent)
    with linked_hosts(options.bandwidth) as net:
        launcher = [*cluster_options(net, out.parent), "--env", "HF_HUB_OFFLINE=1"]
        return subprocess.call(net.command(NAMES[0], [*HETURUN, "compare", *launcher, *arguments]), env=ENVIRONMENT)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = parser.add_subparsers(required=True)
    command = commands.add_parser("link")
    command.add_argument("--bandwidth", default="100mbit", help="link rate, in tc's notation")
    command.add_argument("--delay-ms", type=float, default=80, help="round-trip time of the `delay` case")
    command.add_argument("--cases", nargs="+", choices=LINKS, default=list(LINKS))
    command.add_argument("--variants", nargs="+", choices=VARIANTS, default=LINK_VARIANTS)
    command.add_argument("--steps", type=int, default=128, help="updates per run")
    command.set_defaults(run=link)
    for name, task in TASKS.items():
        command = commands.add_parser(name)
        command.add_argument("--text", type=Path, required=True, help="text file of about 1 MB")
        command.add_argument("--bandwidth", help="train on two hosts with this link rate, in tc's notation")
        command.add_argument("--variants", nargs="+", choices=VARIANTS, default=list(VARIANTS))
        command.add_argument("--target-loss", type=float, default=task.target_loss)
        command.add_argument("--seeds", type=int, default=1)
        command.add_argument("--out", type=Path, default=ROOT / "out" / "diloco", help="directory for the reports")
        command.set_defaults(run=compare, task=name)
    options = parser.parse_args()
    return options.run(options)


if __name__ == "__main__":
    sys.exit(main())
