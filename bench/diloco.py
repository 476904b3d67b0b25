"""Blocking DiLoCo, Streaming DiLoCo and SparseLoCo: their use of a slow link, and the loss that they reach.

    python bench/diloco.py link                          about 3 minutes; needs root and Linux
    python bench/diloco.py loss --text wiki.test.raw     about 8 minutes on two cores

`link` runs one emulated replica, with 20 MB of weights and steps of 100 ms, in each of two network namespaces. Busy
is the replicas' share of the time from the first step to the end of the last round. Bytes are all that crossed the
link, start-up included. The summed speed is what the replicas would train if neither ever waited.

`loss` trains a two-layer transformer on the bytes of a text, on two replicas, and validates on its last tenth. The runs
of one seed have the same initial weights and samples.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from contextlib import nullcontext
from pathlib import Path
from statistics import mean

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from bench.simulate import HETURUN, run_job, training_command  # noqa: E402
from bench.slow_link import on_both_hosts  # noqa: E402
from tests.helpers.link_delay import delayed  # noqa: E402
from tests.helpers.netns import NAMES, TwoHosts, two_hosts, why_not  # noqa: E402

FRAGMENTS = "--local-steps 32 --fragments 8 --overlap-steps 3"
VARIANTS = {
    "blocking DiLoCo": "--local-sgd --outer diloco --local-steps 32",
    "Streaming DiLoCo": f"--local-sgd --outer diloco {FRAGMENTS} --compressor int8",
    "SparseLoCo": f"--local-sgd --outer sparseloco {FRAGMENTS}",
}
EQUAL = "--emulate 33,67,20 --pipeline dp"
LINKS = {
    "equal": EQUAL,
    "slower": "--emulate 11,22.3,20 --microbatches 3,1 --hetero slow:pipeline=1,factor=3",
    "delay": EQUAL,
}


def use_of_link(net: TwoHosts, flags: str) -> tuple[float, float, int]:
    """Return the busy share, the share of the summed speeds, and the bytes on the link."""
    with tempfile.TemporaryDirectory() as name:
        folder, before = Path(name), net.carried(NAMES[0])
        run_job(on_both_hosts(net, folder, ["train_resnet.py", *flags.split()]), folder)
        ranks = json.loads((folder / "out" / "summary.json").read_text(encoding="utf-8"))["ranks"]
    seconds = max(sum(end - start for start, end in rank["stretches"]) for rank in ranks)
    summed = sum(rank["samples"] / rank["busy_s"] for rank in ranks)
    speed = sum(rank["samples"] for rank in ranks) / seconds
    return mean(rank["busy_s"] for rank in ranks) / seconds, speed / summed, net.carried(NAMES[0]) - before


def link(options: argparse.Namespace) -> None:
    if reason := why_not():
        raise SystemExit(f"cannot emulate two hosts: {reason}")
    names = {"equal": "equal", "slower": "one 3 times slower", "delay": f"{options.delay_ms:g} ms per round trip"}
    print("| replicas | | busy | of the summed speeds | MB | of the first's bytes |\n|---|---|---:|---:|---:|---:|")
    with two_hosts() as net:
        for host in NAMES:
            net.limit(host, options.bandwidth)
        for case in options.cases:
            first = 0
            with delayed(net, options.delay_ms / 2000) if case == "delay" else nullcontext():
                for name in list(VARIANTS)[options.skip :]:
                    busy, speed, sent = use_of_link(net, f"{LINKS[case]} {VARIANTS[name]} --max-steps {options.steps}")
                    first = first or sent
                    cells = f"{busy:.1%} | {speed:.1%} | {sent / 1e6:.1f} | {sent / first:.1%}"
                    print(f"| {names[case]} | {name} | {cells} |", flush=True)


def final_loss(options: argparse.Namespace, flags: str, seed: int) -> float:
    script = ["bench/byte_transformer.py", str(options.text.resolve()), str(options.steps), "--seed", str(seed)]
    with tempfile.TemporaryDirectory() as name:
        command = training_command([*script, "--placement", "1x2", *flags.split(), *options.flags.split()])
        run_job([*HETURUN, "-w", "2", "--launcher", "local", *command], Path(name), limit_s=3600)
        return float((Path(name) / "loss").read_text())


def loss(options: argparse.Namespace) -> None:
    print("| | validation loss by seed | mean | against the first |\n|---|---|---:|---:|")
    first = 0.0
    for name, flags in list({"all-reduce": "", **VARIANTS}.items())[options.skip :]:
        losses = [final_loss(options, flags, seed) for seed in range(options.seeds)]
        first, by_seed = first or mean(losses), ", ".join(f"{each:.4f}" for each in losses)
        print(f"| {name} | {by_seed} | {mean(losses):.4f} | {mean(losses) / first - 1:+.1%} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = parser.add_subparsers(required=True)
    of_link, of_loss = commands.add_parser("link"), commands.add_parser("loss")
    of_link.add_argument("--bandwidth", default="100mbit", help="link rate, in tc's notation")
    of_link.add_argument("--delay-ms", type=float, default=80, help="of a round trip, in the case `delay`")
    of_link.add_argument("--cases", nargs="+", choices=LINKS, default=list(LINKS))
    of_loss.add_argument("--text", type=Path, required=True, help="a text of about a megabyte")
    of_loss.add_argument("--seeds", type=int, default=3)
    of_loss.add_argument("--flags", default="", help="further flags for every run")
    for command, run, steps in ((of_link, link, 128), (of_loss, loss, 1536)):
        command.add_argument("--steps", type=int, default=steps, help="updates per run")
        command.add_argument("--skip", type=int, default=0, metavar="N", help="leave out the first N algorithms")
        command.set_defaults(run=run)
    options = parser.parse_args()
    options.run(options)


if __name__ == "__main__":
    main()
