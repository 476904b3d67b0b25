"""Trial calls of a model that is being trained, on a serving stage or in the program."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any, override

import torch
from torch import Tensor, nn

from pipeline.models.global_rng import kept_torch_generators
from pipeline.models.probe import LARGE_BUFFER, Probe, _Original
from pipeline.models.replay.trial import Conditions, Trial
from pipeline.models.tensor_access import GRAD_FLAGS, METADATA, function_name, placeholder, set_value, tensors_in
from pipeline.split.division import Division
from pipeline.split.refusal import Absent
from pipeline.split.remote import Remote, fetch
from pipeline.torch_internals import DisableTorchFunction, swap_tensor_impl


@contextmanager
def running_trial(division: Division, stage: int, conditions: Conditions) -> Iterator[Trial]:
    """Set a model up for a trial of one stage's part, in the modes that its modules have now."""
    probe = _RunningProbe(division.model, conditions.device, lambda tensor: stage in division.users(tensor))
    with probe.open():
        yield _TrialInPresentModes(probe, conditions)


class _TrialInPresentModes(Trial):
    @override
    def set_mode(self, training: bool) -> None:
        """Leave the modes as the program has set them."""


class _RunningProbe(Probe):
    """Fetches a remote tensor for as long as it is needed, and drops what is written to it.

    No tensor becomes a placeholder, since a thread of the program may be saving it.

    Args:
        is_used: whether the stage under trial may use a tensor. All other tensors are left alone.
    """

    def __init__(self, model: nn.Module, device: torch.device, is_used: Callable[[Tensor], bool]) -> None:
        super().__init__(model, device)
        self._is_used = is_used
        self._twins: dict[int, Tensor] = {}  # by a remote tensor's id, the local leaf that it is swapped with
        self._fetched: list[tuple[Tensor, type]] = []  # the remote tensors that are here, with their classes

    def _is_probed(self, tensor: Tensor) -> bool:
        return not isinstance(tensor, Remote | Absent) and not tensor.is_meta and self._is_used(tensor)

    @override
    def _kept_generators(self) -> AbstractContextManager[None]:
        return kept_torch_generators(self.device)  # stages use only torch's; the program's threads may use others

    @override
    def _take_stock(self) -> dict[int, _Original]:
        reached = self.reachable.tensors
        self.reachable.tensors = {key: named for key, named in reached.items() if self._is_probed(named[1])}
        originals = {
            key: original for key, original in super()._take_stock().items() if self._is_probed(original.tensor)
        }
        for original in originals.values():
            if original.value is not None and original.value.nbytes >= LARGE_BUFFER:
                original.is_weight = True  # treated as a weight, it is copied only while it is read
        self.stop_sketching()
        return originals

    @override
    def _empty(self, original: _Original) -> None:
        assert original.value is not None
        original.tensor.grad = None
        set_value(original.tensor, original.value)
        original.aliases.clear()

    @override
    def _load(self, tensors: Iterable[Tensor]) -> None:
        tensors = list(tensors)
        scales = [scale for tensor in tensors for _, scale in self._attached.get(id(tensor), [])]
        self._fetch([*tensors, *scales])
        super()._load(tensors)

    @override
    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = function_name(function)
        if name not in METADATA and name not in GRAD_FLAGS:
            remotes = [tensor for tensor in tensors_in((args, kwargs)) if isinstance(tensor, Remote)]
            if remotes:
                self._load(remotes)
        return super().__torch_function__(function, types, args, kwargs)

    def _fetch(self, tensors: Iterable[Tensor]) -> None:
        with DisableTorchFunction():
            remotes = {id(tensor): tensor for tensor in tensors if isinstance(tensor, Remote) and tensor.is_leaf}
            for remote, value in zip(remotes.values(), fetch(list(remotes.values())), strict=True):
                twin = self._twins.setdefault(id(remote), value.detach().requires_grad_(remote.requires_grad))
                twin.data = value.clone()  # aligned as on its stage, so that the kernels round alike
                self._fetched.append((remote, type(remote)))
                swap_tensor_impl(remote, twin)
                remote.__class__ = type(remote).__bases__[-1]

    def _send_back(self, *, keeps_buffers: bool) -> None:
        """Make the fetched tensors remote again. Small buffers may stay, as they keep their writes in any `Probe`."""
        fetched = self._fetched
        self._fetched = []
        with DisableTorchFunction():
            for remote, kind in fetched:
                if keeps_buffers and not isinstance(remote, nn.Parameter) and remote.nbytes < LARGE_BUFFER:
                    self._fetched.append((remote, kind))
                    continue
                twin = self._twins[id(remote)]
                remote.__class__ = kind
                swap_tensor_impl(remote, twin)
                twin.grad = None
                twin.data = placeholder(twin.shape, twin.dtype, twin.device)  # the trial's graph keeps the twin

    @override
    def unload(self) -> None:
        self._send_back(keeps_buffers=True)
        super().unload()

    @override
    def _close(self) -> None:
        self._send_back(keeps_buffers=False)
        super()._close()
