"""Torch's own state during a call: the grad mode, autocast, the global switches, and the random generators."""

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

import torch
from torch.backends import cuda, cudnn, mha, mkldnn

from pipeline.models.dtypes import dtype_name
from pipeline.models.nested import Node
from pipeline.split.link import Parcel


def _attribute(owner: Any, name: str) -> tuple[Callable[[], Any], Callable[[Any], object]]:
    return lambda: getattr(owner, name), lambda value: setattr(owner, name, value)


_SWITCHES: tuple[tuple[Callable[[], Any], Callable[[Any], object]], ...] = (  # each switch's getter and setter
    (lambda: dtype_name(torch.get_default_dtype()), lambda name: torch.set_default_dtype(getattr(torch, name))),
    (cuda.flash_sdp_enabled, cuda.enable_flash_sdp),
    (cuda.mem_efficient_sdp_enabled, cuda.enable_mem_efficient_sdp),
    (cuda.math_sdp_enabled, cuda.enable_math_sdp),
    (cuda.cudnn_sdp_enabled, cuda.enable_cudnn_sdp),
    (mha.get_fastpath_enabled, mha.set_fastpath_enabled),
    (torch.get_deterministic_debug_mode, torch.set_deterministic_debug_mode),
    _attribute(cuda.matmul, "fp32_precision"),
    _attribute(cudnn.conv, "fp32_precision"),  # type: ignore[attr-defined]
    _attribute(mkldnn.matmul, "fp32_precision"),  # type: ignore[attr-defined]
    _attribute(cudnn, "enabled"),
    _attribute(cudnn, "benchmark"),
    _attribute(cudnn, "deterministic"),
)


class Modes(NamedTuple):
    """The modes of the program's thread. Inference mode counts as `no_grad`, since replay reads version counters."""

    grad: bool
    autocast: str | None
    switches: list[Any]

    @staticmethod
    def current(device: torch.device) -> Modes:
        is_cast = torch.is_autocast_enabled(device.type)
        autocast = dtype_name(torch.get_autocast_dtype(device.type)) if is_cast else None
        return Modes(torch.is_grad_enabled(), autocast, [read() for read, _ in _SWITCHES])

    @property
    def autocast_dtype(self) -> torch.dtype | None:
        return None if self.autocast is None else getattr(torch, self.autocast)

    def plain(self) -> Modes:
        """Return these modes without gradients and autocast."""
        return self._replace(grad=False, autocast=None)

    def for_trials(self) -> Modes:
        """Return these modes with gradients and without autocast, which a trial enters itself."""
        return self._replace(grad=True, autocast=None)

    @contextmanager
    def applied(self, device: torch.device) -> Iterator[None]:
        with ExitStack() as stack:
            stack.enter_context(torch.inference_mode(False))
            stack.enter_context(torch.set_grad_enabled(self.grad))
            stack.enter_context(torch.autocast(device.type, self.autocast_dtype, enabled=self.autocast is not None))
            for (read, write), value in zip(_SWITCHES, self.switches, strict=True):
                if read() != value:
                    stack.callback(write, read())
                    write(value)
            yield


def pack_generators(device: torch.device, parcel: Parcel) -> dict[str, Node]:
    """Describe the states of the generators. They travel with a forward, which thus draws what one process would."""
    states = {"cpu": parcel.add_on_host(torch.get_rng_state())}
    if device.type == "cuda":
        states["cuda"] = parcel.add_on_host(torch.cuda.get_rng_state(device))
    return states


def generator_state(device: torch.device) -> bytes:
    """Return the state of a device's generator, which changes when a random number is drawn."""
    state = torch.cuda.get_rng_state(device) if device.type == "cuda" else torch.get_rng_state()
    return state.numpy().tobytes()


def set_generators(device: torch.device, states: dict[str, Node], parcel: Parcel) -> None:
    torch.set_rng_state(parcel.take(states["cpu"]))
    if device.type == "cuda" and "cuda" in states:
        torch.cuda.set_rng_state(parcel.take(states["cuda"]), device)


def _chosen_threads() -> int:
    """Return the number of threads if the program has set it, and 0 if it is this host's default."""
    threads = torch.get_num_threads()
    return 0 if str(threads) == os.environ.get("OMP_NUM_THREADS") else threads


_SET_AT_THE_START: tuple[Any, ...] = (  # too rarely changed to be read at every call
    _attribute(cuda.matmul, "allow_fp16_reduced_precision_reduction"),
    _attribute(cuda.matmul, "allow_bf16_reduced_precision_reduction"),
    _attribute(cuda.matmul, "allow_fp16_accumulation"),
    _attribute(cudnn.rnn, "fp32_precision"),
    _attribute(mkldnn, "enabled"),
    _attribute(mkldnn, "deterministic"),
    (lambda: torch.get_default_device().type, torch.set_default_device),
    (torch.is_anomaly_enabled, torch.set_anomaly_enabled),
    (lambda: sys.float_info.min / 2 == 0, torch.set_flush_denormal),
    (_chosen_threads, lambda threads: torch.set_num_threads(threads or torch.get_num_threads())),
    (sys.getrecursionlimit, sys.setrecursionlimit),
)


def starting_switches() -> list[Any]:
    return [read() for read, _ in (*_SWITCHES, *_SET_AT_THE_START)]


def set_starting_switches(values: list[Any]) -> None:
    """Set torch's switches to the values that the program has set at its start."""
    for (read, write), value in zip((*_SWITCHES, *_SET_AT_THE_START), values, strict=True):
        if read() != value:
            write(value)
