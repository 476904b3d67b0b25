"""The names and sizes of all-reduce's codecs, for jobs, plans and the simulator. Does not import torch."""

from __future__ import annotations

BF16 = "bf16"
INT8 = "int8"
CODECS = (BF16, INT8)  # the values of --compressor that all-reduce takes

BLOCK = 256  # the gradients that share a scale under int8
ROW_BYTES = BLOCK + 4  # their levels and their scale
CODEC_BUCKET_BYTES = 25 << 20  # under NCCL, where each bucket costs a codec's launches; DDP's default
