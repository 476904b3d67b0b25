"""The names and sizes of the codecs between hosts, for jobs, plans and the simulator. Does not import torch.

All-reduce rounds gradients with these codecs. Partial reduce, AD-PSGD and plain local SGD round weights.
"""

from collections import Counter
from collections.abc import Iterable, Sequence

BF16 = "bf16"
INT8 = "int8"
CODECS = (BF16, INT8)  # the values of --compressor that these synchronisers accept

BLOCK = 256  # number of elements that share a scale under int8
ROW_BYTES = BLOCK + 4  # one block's int8 levels and its scale
EXACT_SHARE = 0.05  # int8 may send this fraction more, to keep the smallest matrices exact
EXACT_BYTES = 64 << 10  # int8 may always send this many extra bytes, whatever EXACT_SHARE allows
BUCKET_BYTES = 4 << 20
CODEC_BUCKET_BYTES = 25 << 20  # bucket size under NCCL, where a codec launches kernels per bucket; as in DDP

# With this variable, all-reduce divides the pipelines between N hosts, so that one machine can check the codecs.
PRETEND_HOSTS = "HETURUN_PRETEND_HOSTS"


def codec_in_effect(codec: str | None, *, hosts: int, nccl: bool) -> str | None:
    """Return the codec of replicas on that many hosts. Inside one host, only bf16 under NCCL saves any time."""
    if hosts > 1 or (codec == BF16 and nccl):
        return codec
    return None


def exact_limit(matrices: Iterable[tuple[int, int]]) -> int:
    """Return the most elements of a matrix that travels exactly under int8; 0 if none does.

    Heads and input layers are small, and their gradients often differ so much in scale that many would always round to
    zero. The limit is the highest that `EXACT_SHARE` or `EXACT_BYTES` pays for. Equal sizes are treated alike.

    Args:
        matrices: the elements and the bytes per element of each trained matrix of the whole model.

    >>> exact_limit([(64, 4), (4096, 4), (1 << 20, 4)]), exact_limit([(4096, 4)] * 8)
    (4096, 0)
    """
    int8_bytes = 0
    further_bytes = Counter[int]()  # extra bytes for sending exactly, by matrix size
    for numel, itemsize in matrices:
        message_bytes = numel * ROW_BYTES // BLOCK
        int8_bytes += message_bytes
        further_bytes[numel] += numel * itemsize - message_bytes

    spare_bytes = max(EXACT_SHARE * int8_bytes, EXACT_BYTES)
    limit = 0
    for numel in sorted(further_bytes):
        spare_bytes -= further_bytes[numel]
        if spare_bytes < 0:
            break
        limit = numel
    return limit


def describe_exact_limit(limit: int, sizes: Sequence[int], *, codec: str = INT8, sent: str = "gradients") -> str:
    """Return the start-up line on which tensors a codec leaves exact, given the elements of each trained matrix."""
    exact = sum(numel <= limit for numel in sizes)
    if exact == len(sizes):
        return f"{codec}: this model is so small that all its {sent} are sent uncompressed"
    if not exact:
        return f"{codec}: all {len(sizes)} matrices are compressed; vectors are sent uncompressed"
    smallest = f"the {exact} smallest of {len(sizes)} matrices (up to {limit:,} elements)"
    return f"{codec}: vectors and {smallest} are sent uncompressed"


def describe_codec(
    codec: str, hosts_by_section: Sequence[int], *, nccl: bool, sender: str = "all-reduce", sent: str = ""
) -> str:
    """Return the start-up line on what is compressed, given on how many hosts each section has its replicas.

    Args:
        sent: what travels, if that is not only the codec's type.
    """
    compressed = [hosts for hosts in hosts_by_section if codec_in_effect(codec, hosts=hosts, nccl=nccl)]
    if not compressed:
        return f"--compressor {codec}: nothing is compressed, since all replicas of a stage share one host"
    where = "the GPUs" if codec == BF16 and nccl else f"{max(compressed)} hosts"
    line = f"--compressor {codec}: {sender} sends {sent or codec} between {where}"
    if len(compressed) < len(hosts_by_section):
        line += f", in {len(compressed)} of {len(hosts_by_section)} sections of the model; the rest stay on one host"
    return line
