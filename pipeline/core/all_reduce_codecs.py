"""The names and sizes of all-reduce's codecs, for jobs, plans and the simulator. Does not import torch."""

from __future__ import annotations

from collections.abc import Sequence

BF16 = "bf16"
INT8 = "int8"
CODECS = (BF16, INT8)  # the values of --compressor that all-reduce takes

BLOCK = 256  # the gradients that share a scale under int8
ROW_BYTES = BLOCK + 4  # their levels and their scale
BUCKET_BYTES = 4 << 20
CODEC_BUCKET_BYTES = 25 << 20  # under NCCL, where each bucket costs a codec's launches; DDP's default

# With this variable, all-reduce divides the pipelines between N hosts, so that one machine can check the codecs.
PRETEND_HOSTS = "HETURUN_PRETEND_HOSTS"


def codec_in_effect(codec: str | None, *, hosts: int, nccl: bool) -> str | None:
    """Return the codec of replicas on that many hosts. Inside one host, only bf16 under NCCL saves any time."""
    if hosts > 1 or (codec == BF16 and nccl):
        return codec
    return None


def describe_codec(codec: str, hosts_by_section: Sequence[int], *, nccl: bool) -> str:
    """Return the start-up line on what is compressed, given on how many hosts each section has its replicas."""
    compressed = [hosts for hosts in hosts_by_section if codec_in_effect(codec, hosts=hosts, nccl=nccl)]
    if not compressed:
        return f"--compressor {codec}: nothing is compressed, since all replicas of a stage share one host"
    where = "the GPUs" if codec == BF16 and nccl else f"{max(compressed)} hosts"
    line = f"--compressor {codec}: all-reduce sends {codec} between {where}"
    if len(compressed) < len(hosts_by_section):
        line += f", in {len(compressed)} of {len(hosts_by_section)} sections; the others' replicas share a host"
    return line
