"""Profiles of ResNet-50 and BERT-base on a GPU, by arithmetic, for `--emulate FILE` and `heturun simulate`.

    python bench/gpu_profiles.py resnet50 gpu.json
    python bench/gpu_profiles.py resnet50 small.json --stretch 3 --shrink 256 --timings bench/resnet50.json
    python bench/gpu_profiles.py situations bench/situations     the profiles of comparison.py
    python bench/gpu_profiles.py shipped config/profiles         those that `heturun init` writes

The GPU multiplies at 11 TFLOP/s in float32, as a V100 does, and a backward takes twice as long as its forward. Each
value that a convolution puts out costs another 0.11 ns, for the normalisation and activation that follow it. The sizes
are exact. A batch has 64 samples, and a host's GPUs are joined by 12 GB/s.

bench/resnet50.json has measured times instead: those of PipeDream's authors (Narayanan et al., 2019), summed by block.

To emulate many GPUs on few cores, --stretch makes everything slower by one factor: the blocks and the links. --shrink
divides all sizes and the links' speeds by another. Neither changes the ratio of any two times.
"""

import argparse
import json
import sys
from collections.abc import Sequence
from dataclasses import replace
from itertools import product
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from pipeline.models.profile_file import (  # noqa: E402
    BlockCost,
    Conditions,
    LinkCost,
    Profile,
    ProfiledData,
    TiedSize,
    profile_values,
    read_profile_file,
    save_profile,
)
from pipeline.planning.device_types import resized  # noqa: E402

GPUS = 16
BATCH = 64
FLOPS = 11e12
VALUE_S = 1.1e-10  # forward and backward
MEMORY_BYTES_PER_S = 900e9
FLOAT_BYTES = 4
GPU_LINK_BYTES_PER_S = 12e9
NVLINK_BYTES_PER_S = 200e9
LATENCY_S = 5e-5
LARGE_BYTES = 1 << 24
HOSTS = ("w0", "w1")
GOODPUT = 0.943  # of a link's rate, after TCP's headers (bench/encryption.py); `heturun profile` would measure this
# Samples per second on one A100 in 16 bits, as NVIDIA (DeepLearningExamples) and MosaicML (examples) publish them.
A100_RESNET50 = 2470
A100_BERT = 870
# A plain loop's host time per batch in 16 bits (bench/stand_in.py --host), without the driver's own.
RESNET50_LAUNCH_S = 0.0085
BERT_LAUNCH_S = 0.018


def block(name: str, *, products: float, outputs: int, parameters: int, values: int = 0, passes: int) -> BlockCost:
    """Return a block's costs for a batch.

    Args:
        products, outputs, values: its multiply-adds, its outputs and those of its convolutions, per sample.
        passes: how often the optimiser step reads or writes as many bytes as the parameters have.
    """
    seconds = BATCH * (3 * 2 * products / FLOPS + values * VALUE_S)
    parameter_bytes = FLOAT_BYTES * parameters
    update_s = passes * parameter_bytes / MEMORY_BYTES_PER_S
    return BlockCost(
        name, seconds / 3, 2 * seconds / 3, FLOAT_BYTES * BATCH * outputs, parameter_bytes, update_s=update_s
    )


def convolutions(name: str, layers: list[tuple[int, int, int, int]], *, outputs: int) -> BlockCost:
    """Return the costs of convolutions with BatchNorm, each (channels in, channels out, kernel, side of its output)."""
    products = 0
    values = 0
    parameters = 0
    for channels_in, channels_out, kernel, side in layers:
        weights = channels_in * channels_out * kernel**2
        products += weights * side**2
        values += channels_out * side**2
        parameters += weights + 2 * channels_out
    return block(name, products=products, outputs=outputs, parameters=parameters, values=values, passes=5)


def resnet50() -> Profile:
    """Return the profile of ResNet-50 on images of 224 pixels, with SGD."""
    costs = [convolutions("stem", [(3, 64, 7, 112)], outputs=64 * 56**2)]
    channels = 64
    side = 56
    for level, count in enumerate((3, 4, 6, 3)):
        width = 64 << level
        output_side = 56 >> level
        for index in range(count):
            layers = [(channels, width, 1, side), (width, width, 3, output_side), (width, 4 * width, 1, output_side)]
            if index == 0:
                layers.append((channels, 4 * width, 1, output_side))
            channels = 4 * width
            side = output_side
            costs.append(convolutions(f"layer{level + 1}.{index}", layers, outputs=channels * side**2))
    costs.append(block("head", products=channels * 1000, outputs=1000, parameters=(channels + 1) * 1000, passes=5))
    return Profile(Conditions("resnet50", BATCH, "3x224x224", "cuda", "float32"), tuple(costs))


def bert_base() -> Profile:
    """Return the profile of BERT-base on 128 tokens, of which the head scores 20, with AdamW."""
    tokens = 128
    masked = 20
    hidden = 768
    vocabulary = 30522
    outputs = tokens * hidden
    table = vocabulary * hidden
    costs = [
        block("embeddings", products=0, outputs=outputs, parameters=table + 516 * hidden, values=outputs, passes=7)
    ]
    for index in range(12):
        products = tokens * (12 * hidden**2 + 2 * tokens * hidden)
        parameters = 12 * hidden**2 + 13 * hidden
        costs.append(block(f"layer.{index}", products=products, outputs=outputs, parameters=parameters, passes=7))
    products = masked * (hidden**2 + table) + hidden**2
    parameters = 2 * hidden**2 + 6 * hidden + vocabulary
    head = block("head", products=products, outputs=masked * vocabulary, parameters=parameters, passes=7)
    costs.append(replace(head, parameter_bytes=head.parameter_bytes + FLOAT_BYTES * table))  # a copy, not updated here
    tie = TiedSize("embeddings", "head", FLOAT_BYTES * table, "word_embeddings")
    data = ProfiledData(("int64",), tied=(tie,))
    return Profile(Conditions("bert-base", BATCH, str(tokens), "cuda", "float32"), tuple(costs), data=data)


MODELS = {"resnet50": resnet50, "bert-base": bert_base}


def read_timings(path: Path) -> Profile:
    """Return a measured profile, scaled to the batch."""
    profile = read_profile_file(path)
    costs = resized(profile.costs, BATCH / profile.conditions.batch)
    return Profile(replace(profile.conditions, batch=BATCH), costs, data=profile.data)


def with_launches(profile: Profile, launch_s: float) -> Profile:
    """Return the profile with this host time for the whole model; its first and last block count half."""
    shares = [0.5, *[1.0] * (len(profile.costs) - 2), 0.5]
    costs = (
        replace(cost, launch_s=launch_s * share / sum(shares))
        for cost, share in zip(profile.costs, shares, strict=True)
    )
    return replace(profile, costs=tuple(costs))


def at_speed(profile: Profile, samples_per_s: float, *, output_share: float = 1.0) -> Profile:
    """Return the profile with all passes scaled by one factor, and with smaller outputs."""
    speed = samples_per_s * GPUS / limit_of(profile)
    costs = tuple(
        replace(
            cost,
            forward_s=cost.forward_s / speed,
            backward_s=cost.backward_s / speed,
            output_bytes=round(output_share * cost.output_bytes),
        )
        for cost in profile.costs
    )
    return replace(profile, costs=costs)


def measured_resnet50() -> Profile:
    """Return the profile of ResNet-50 at 289 images per second, in float32."""
    return with_launches(read_timings(ROOT / "bench" / "resnet50.json"), RESNET50_LAUNCH_S)


def resnet50_on_a100() -> Profile:
    return at_speed(measured_resnet50(), A100_RESNET50, output_share=0.5)


def bert_on_a100() -> Profile:
    """Under autocast, a layer still puts out float32, since it ends in a LayerNorm."""
    return with_launches(at_speed(bert_base(), A100_BERT), BERT_LAUNCH_S)


def large_transformer() -> Profile:
    """Return the profile of 24 layers of width 2,048 on one sequence of 1,024 tokens, at 30 TFLOP/s under autocast."""
    tokens = 1024
    hidden = 2048
    table = 50257 * hidden

    def layer(name: str, *, products: int, parameters: int, kept_bytes: int) -> BlockCost:
        forward_s = 2 * tokens * products / 30e12
        nbytes = FLOAT_BYTES * parameters
        update_s = 7 * nbytes / MEMORY_BYTES_PER_S
        output_bytes = FLOAT_BYTES * tokens * hidden
        return BlockCost(name, forward_s, 2 * forward_s, output_bytes, nbytes, tokens * kept_bytes, update_s=update_s)

    costs = [layer("embeddings", products=0, parameters=table, kept_bytes=FLOAT_BYTES * hidden)]
    for index in range(24):
        products = 12 * hidden**2 + 2 * tokens * hidden
        costs.append(layer(f"layer.{index}", products=products, parameters=12 * hidden**2, kept_bytes=34 * hidden))
    costs.append(layer("head", products=table, parameters=table, kept_bytes=6 * table // hidden))
    profile = Profile(Conditions("bert-large", 1, str(tokens), "cuda", "float16"), tuple(costs))
    return with_launches(profile, 2 * BERT_LAUNCH_S)


def limit_of(profile: Profile) -> float:
    """Return the samples per second of all GPUs if they never communicated."""
    return GPUS * profile.conditions.batch / sum(cost.forward_s + cost.backward_s for cost in profile.costs)


def on_two_hosts(
    profile: Profile,
    *,
    gbit: float,
    gpu_bytes_per_s: float = GPU_LINK_BYTES_PER_S,
    stretch: float = 1.0,
    shrink: float = 1.0,
    hosts: Sequence[str] = HOSTS,
) -> Profile:
    """Return the profile with the links of two `hosts` or more, stretched and shrunk; the hosts keep their speed."""
    costs = tuple(
        BlockCost(
            cost.name,
            stretch * cost.forward_s,
            stretch * cost.backward_s,
            round(cost.output_bytes / shrink),
            round(cost.parameter_bytes / shrink),
            cost.activation_bytes and round(cost.activation_bytes / shrink),
            update_s=stretch * cost.update_s,
            launch_s=cost.launch_s,
        )
        for cost in profile.costs
    )
    links = []
    for source, target in product(hosts, repeat=2):
        bytes_per_s = gpu_bytes_per_s if source == target else gbit * 1e9 / 8
        latency_s = stretch * LATENCY_S
        large_s = latency_s + stretch * shrink * LARGE_BYTES / bytes_per_s
        links.append(LinkCost(source, target, (1, LARGE_BYTES), (latency_s, large_s)))
    data = profile.data
    if data is not None and data.tied:
        data = replace(data, tied=tuple(replace(tie, nbytes=round(tie.nbytes / shrink)) for tie in data.tied))
    return Profile(profile.conditions, costs, links=tuple(links), data=data)


def situation_profiles() -> dict[str, Profile]:
    """Return the profiles in bench/situations/, by the names of their files."""
    fast = GOODPUT * 100
    slow = GOODPUT * 10
    return {
        "resnet50-a100.json": on_two_hosts(resnet50_on_a100(), gbit=fast, gpu_bytes_per_s=NVLINK_BYTES_PER_S),
        "resnet50-older.json": on_two_hosts(measured_resnet50(), gbit=fast),
        "bert-a100.json": on_two_hosts(bert_on_a100(), gbit=slow, hosts=("w0", "w1", "w2", "w3")),
        "large-older.json": on_two_hosts(large_transformer(), gbit=slow),
    }


def with_sizes(profile: Profile) -> Profile:
    """Return the profile with the activations that the built-in model's blocks keep, counted on fake tensors."""
    from pipeline.analysis.stage_costs import check_model
    from pipeline.cli import parse_bert, parse_resnet
    from pipeline.models.profiler import block_sizes

    name = profile.conditions.model
    parse = parse_resnet if name == "resnet50" else parse_bert
    model = check_model(parse(["--model", name]), profile)
    sizes = block_sizes(model, batch=profile.conditions.batch)
    assert sizes is not None
    costs = (
        replace(cost, activation_bytes=size.activation_bytes, workspace_bytes=size.workspace_bytes)
        for cost, size in zip(profile.costs, sizes, strict=True)
    )
    return replace(profile, costs=tuple(costs))


def shipped_profiles() -> dict[str, dict[str, object]]:
    """Return the contents of the files in config/profiles/, by their names."""
    links = "Links are assumed: 12 GB/s within a host, and 100 Gbit/s between the hosts w0 to w3."
    sources = {
        "resnet50.json": (
            measured_resnet50(),
            "Sums over each block of the layer times that PipeDream's authors measured on a GPU "
            "(msr-fiddle/pipedream, profiles/resnet50), scaled to a batch of 64. update_s is arithmetic.",
        ),
        "bert-base.json": (
            with_launches(bert_base(), BERT_LAUNCH_S),
            "Not measured: the times follow from the model's multiply-adds at 11 TFLOP/s, as on a V100 in float32.",
        ),
    }
    files: dict[str, dict[str, object]] = {}
    for name, (profile, source) in sources.items():
        linked = with_sizes(on_two_hosts(profile, gbit=GOODPUT * 100, hosts=("w0", "w1", "w2", "w3")))
        files[name] = {
            "comment": f"{source} Activations are counted from the model's shapes. {links}",
            **profile_values(linked),
        }
    return files


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model", choices=[*MODELS, "situations", "shipped"])
    parser.add_argument("out", type=Path)
    parser.add_argument("--timings", type=Path, help="profile measured on a GPU, to use instead of the estimates")
    parser.add_argument("--gbit", type=float, default=100, help="link rate between hosts w0 and w1, in Gbit/s")
    parser.add_argument("--stretch", type=float, default=1.0)
    parser.add_argument("--shrink", type=float, default=1.0)
    options = parser.parse_args()
    if options.model == "shipped":
        for name, values in shipped_profiles().items():
            (options.out / name).write_text(json.dumps(values, indent=1) + "\n", encoding="utf-8")
        return
    if options.model == "situations":
        for name, profile in situation_profiles().items():
            save_profile(options.out / name, profile)
        return
    profile = read_timings(options.timings) if options.timings else MODELS[options.model]()
    options.out.parent.mkdir(parents=True, exist_ok=True)
    save_profile(options.out, on_two_hosts(profile, gbit=options.gbit, stretch=options.stretch, shrink=options.shrink))


if __name__ == "__main__":
    main()
