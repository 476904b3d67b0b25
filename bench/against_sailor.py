"""Accuracy of `heturun simulate` against step times that Sailor's authors measured on 4 to 256 real GPUs.

    python bench/against_sailor.py DIR

DIR holds files from sailor/Planner/simulations/ of github.com/eth-easl/sailor (MIT licence): profiles_tmp.json (layer
times), llm_info.json (layer sizes), multizone_bandwidths_het.json (links) and a *plan_config*.json for each run. The
name of a run's file starts with its cluster, and has "NEO" for GPT-Neo-2.7B; the others are of OPT-350M.

A tensor-parallel node counts as one device. The simulation uses 1F1B, all-reduce and float32 messages, and nothing is
tuned. The measured runtime is not heturun, so this tests the simulator's model of a pipeline, not of heturun's code.

    error     simulated / measured seconds per step - 1
"""

import argparse
import json
import sys
import tempfile
from collections import defaultdict
from itertools import accumulate, permutations
from pathlib import Path
from statistics import mean
from typing import Any, NamedTuple

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from pipeline.analysis.simulate import predict  # noqa: E402
from pipeline.models.profile_file import (  # noqa: E402
    BlockCost,
    Conditions,
    DeviceCosts,
    LinkCost,
    ProfiledData,
    profile_of,
    save_profile,
)
from pipeline.placement import Placement, rgpu  # noqa: E402
from pipeline.settings import fit_settings  # noqa: E402

ZONE = "us-central1-a"
FLOAT_BYTES = 4
LATENCY_S = 1e-4
LARGE_BYTES = 1 << 24
STEPS = 3
Node = tuple[int, int]  # stage, pipeline


class Tables(NamedTuple):
    """Sailor's measurements of layers and links."""

    times: dict[str, Any]
    sizes: dict[str, Any]
    links: dict[str, Any]


class Run(NamedTuple):
    """One measured run; `cards` has each node's kind of GPU, and `counts` the layers per stage."""

    name: str
    model: str
    counts: list[int]
    cards: dict[Node, str]
    pipelines: int
    gpus_per_node: int
    global_batch: int
    microbatch: int
    measured_s: float


def read_json(path: Path) -> Any:
    return json.loads(path.read_text(encoding="utf-8"))


def read_run(path: Path) -> Run:
    record = read_json(path)
    plan = record["pipeline_list"][0]
    cards = {}
    for stage, nodes in enumerate(plan["tmp_per_stage"]):
        for pipeline, node in enumerate(nodes):
            cards[stage, pipeline] = node[0][0][0]
    return Run(
        name=path.stem.replace("plan_config_", ""),
        model="GPT-Neo-2.7" if "NEO" in path.name else "OPT-350",
        counts=[len(layers) for layers in plan["layers_per_stage"]],
        cards=cards,
        pipelines=plan["dp"][0],
        gpus_per_node=plan["tmp_per_stage"][0][0][1],
        global_batch=record["gbs"],
        microbatch=record["mbs"],
        measured_s=record["real"],
    )


def host_of(node: Node) -> str:
    return "s{}p{}".format(*node)


def device_costs(run: Run, node: Node, tables: Tables) -> DeviceCosts:
    card = run.cards[node]
    times = tables.times[run.model][card][str(run.microbatch)][str(run.gpus_per_node)]
    first_layers = set(accumulate(run.counts, initial=0))
    costs = []
    for layer in range(sum(run.counts)):
        forward_s, backward_s, update_s = times[str(layer)][:3]
        sizes = tables.sizes[run.model]["1"][str(layer)]
        cost = BlockCost(
            f"layer{layer}",
            forward_s,
            backward_s,
            output_bytes=round(FLOAT_BYTES * run.microbatch * sizes["act_output_floats"]),
            parameter_bytes=round(FLOAT_BYTES * sizes["params_floats"]),
            update_s=update_s if layer in first_layers else 0.0,  # Sailor counts it once per stage
        )
        costs.append(cost)
    conditions = Conditions(run.model, run.microbatch, "2048", card, "float32")
    return DeviceCosts(conditions, tuple(costs), host_of(node), data=ProfiledData(("int64",), tied=()))


def link_costs(run: Run, tables: Tables) -> list[LinkCost]:
    """Return the links between the nodes of one stage or one pipeline."""
    gpus = str(run.gpus_per_node)
    links = []
    for source, target in permutations(run.cards, 2):
        if source[0] != target[0] and source[1] != target[1]:
            continue
        by_gpus = tables.links[run.cards[source]][gpus][ZONE][run.cards[target]]
        bytes_per_s = (by_gpus.get(gpus) or next(iter(by_gpus.values())))[1]
        seconds = (LATENCY_S, LATENCY_S + LARGE_BYTES / bytes_per_s)
        links.append(LinkCost(host_of(source), host_of(target), (1, LARGE_BYTES), seconds))
    return links


def simulated_s(run: Run, tables: Tables, profile: Path) -> float:
    """Return the simulated seconds per step; `profile` is overwritten."""
    devices = [device_costs(run, node, tables) for node in run.cards]
    save_profile(profile, profile_of(devices, link_costs(run, tables)))
    batch_size = run.global_batch // run.pipelines
    options = {
        "pipeline": "1f1b",
        "batch_size": batch_size,
        "microbatches": batch_size // run.microbatch,
        "max_steps": STEPS,
        "partition": ",".join(map(str, run.counts)),
    }
    rows = tuple(
        tuple(rgpu(host_of((stage, pipeline)), 0) for pipeline in range(run.pipelines))
        for stage in range(len(run.counts))
    )
    prediction = predict(fit_settings(options), Placement(run.name, rows), profile=profile)
    return prediction.seconds / prediction.updates


def describe(errors: list[float]) -> str:
    return f"{len(errors)} runs, mean error {mean(map(abs, errors)):.1%} ({min(errors):+.0%} to {max(errors):+.0%})"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path, metavar="DIR")
    directory = parser.parse_args().directory
    paths = sorted(directory.glob("*plan_config*.json"))
    if not paths:
        parser.error(f"{directory} has no *plan_config*.json")
    tables = Tables(
        times=read_json(directory / "profiles_tmp.json"),
        sizes=read_json(directory / "llm_info.json"),
        links=read_json(directory / "multizone_bandwidths_het.json")[ZONE],
    )
    errors = defaultdict[str, list[float]](list)  # by cluster and model
    print("| run | GPUs | stages x pipelines | measured s | simulated s | error |\n|---|---:|---|---:|---:|---:|")
    with tempfile.TemporaryDirectory() as temporary:
        runs = {run.measured_s: run for run in map(read_run, paths)}  # one record repeats the time of another
        for run in runs.values():
            if sum(run.counts) != len(tables.sizes[run.model]["1"]):
                print(f"skipped: {run.name} has a layer count that does not match its model", file=sys.stderr)
                continue
            seconds = simulated_s(run, tables, Path(temporary, "profile.json"))
            error = seconds / run.measured_s - 1
            errors[f"{run.name.partition('_')[0]}, {run.model}"].append(error)
            gpus = len(run.cards) * run.gpus_per_node
            layout = f"{len(run.counts)}x{run.pipelines}"
            print(
                f"| {run.name} | {gpus} | {layout} | {run.measured_s:.3g} | {seconds:.3g} | {error:+.1%} |", flush=True
            )
    print()
    for group, group_errors in errors.items():
        print(f"{group}: {describe(group_errors)}")
    print(f"all: {describe([error for group_errors in errors.values() for error in group_errors])}")


if __name__ == "__main__":
    main()
