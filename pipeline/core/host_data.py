"""Host data: JSON that travels among the tensors of a message, and stays in host memory wherever the tensors go.

Reading it from a GPU would make the host wait for all work that is queued there. It is a uint64 vector whose bytes
begin with `MARK`, so it is recognised after any copy, and without reading a tensor of any other dtype.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch import Tensor

MARK = b"heturun:"


def is_host_data(tensor: Tensor) -> bool:
    """Whether a tensor was made by `models.boundary.to_host_data`."""
    return tensor.dim() == 1 and str(tensor.dtype) == "torch.uint64" and tensor[:1].cpu().numpy().tobytes() == MARK
