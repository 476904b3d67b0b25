"""How busy a job's GPUs are: TFLOP/s per GPU, and the model FLOPs utilisation (MFU; Chowdhery et al., 2022)."""

import re
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

PEAK_TFLOPS = {  # dense, in 16 bits with sums in float32, from vendors' data sheets; the longest matching name wins
    "A10": 125, "A10G": 70, "A100": 312, "A30": 165, "A40": 150, "A800": 312, "B200": 2250, "GH200": 989, "H100": 989,
    "H100 NVL": 835, "H100 PCIe": 756, "H20": 148, "H200": 989, "H200 NVL": 835, "H800": 989, "H800 PCIe": 756,
    "L4": 121, "L40": 181, "L40S": 362, "RTX 3090": 71, "RTX 4090": 165, "RTX A6000": 155, "T4": 65,
    "V100-PCIE": 112, "V100-SXM2": 125,
}  # fmt: skip
_OTHER_PEAK = re.compile(r"\b(MIG|Laptop|Ti|D|GRID)\b")  # a part or a variant of a card


def peak_flops(device_name: str) -> float | None:
    """Return the peak FLOP/s of the named GPU, or None if it is unknown."""
    known = [name for name in PEAK_TFLOPS if re.search(rf"\b{name}\b", device_name)]
    if not known or _OTHER_PEAK.search(device_name):
        return None
    return PEAK_TFLOPS[max(known, key=len)] * 1e12


class Gpus(NamedTuple):
    """The GPUs of a job.

    Attributes:
        depths: the workers of each pipeline.
        total: the number of GPUs, which is smaller than that of the workers if they share GPUs.
        peak_flops: that of each GPU; None if the GPUs are unknown, shared or unlike.
    """

    depths: Sequence[int]
    total: int
    peak_flops: float | None

    def utilisation(self, flops_per_s: float, live: Collection[int] | None = None) -> dict[str, float]:
        """Return `tflops_per_gpu`, and `mfu` if the peak is known, while the `live` pipelines train (default: all)."""
        workers = sum(self.depths[pipeline] for pipeline in live) if live else sum(self.depths)
        per_gpu = flops_per_s / min(self.total, workers)
        values = {"tflops_per_gpu": per_gpu / 1e12}
        if self.peak_flops is not None:
            values["mfu"] = per_gpu / self.peak_flops
        return values


def utilisation_text(values: Mapping[str, float]) -> str:
    """Format the result of `Gpus.utilisation`; "" if `values` lack it.

    >>> utilisation_text({"tflops_per_gpu": 123.456, "mfu": 0.3957}), utilisation_text({"tflops_per_gpu": 1.2345})
    ('123 TFLOP/s per GPU, MFU 39.6%', '1.23 TFLOP/s per GPU')
    """
    if "tflops_per_gpu" not in values:
        return ""
    tflops = values["tflops_per_gpu"]
    number = f"{tflops:,.0f}" if tflops >= 100 else f"{tflops:.3g}"
    mfu = f", MFU {values['mfu']:.1%}" if "mfu" in values else ""
    return f"{number} TFLOP/s per GPU{mfu}"
