"""Run a user's code with its own state of the global random generators: torch (CPU), NumPy and `random`."""

import random
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

HOST_GENERATORS = (random.Random, np.random.RandomState, np.random.Generator)

_thread = threading.local()  # `spare`: a NumPy generator that is not in use


@contextmanager
def forked_generators() -> Iterator[None]:
    """Restore the global generators after the body, which must seed them. Fast enough to be used per sample."""
    torch_state = torch.default_generator.get_state()
    python_state = random.getstate()
    # Swapping NumPy's generator is much faster than copying its state.
    numpy_generator = np.random.mtrand.get_bit_generator()
    spare = getattr(_thread, "spare", None) or np.random.MT19937(0)
    np.random.mtrand.set_bit_generator(spare)
    _thread.spare = None  # a nested call needs another generator
    try:
        yield
    finally:
        _thread.spare = spare
        np.random.mtrand.set_bit_generator(numpy_generator)
        random.setstate(python_state)
        torch.default_generator.set_state(torch_state)


@contextmanager
def seeded(seed: int) -> Iterator[None]:
    """Run the body with all global generators seeded with `seed`, and restore them afterwards."""
    numpy_state = np.random.get_state()  # includes the cached normal variate, which a swap discards
    try:
        with forked_generators():
            torch.default_generator.manual_seed(seed % 2**64)
            np.random.seed(seed % 2**32)
            random.seed(seed)
            yield
    finally:
        np.random.set_state(numpy_state)


def python_and_numpy_states() -> tuple[object, ...]:
    """Return the states of the global generators of `random` and NumPy, in a form that `==` can compare."""
    numpy_state = np.random.mtrand.get_bit_generator().state["state"]
    return random.getstate(), [np.asarray(value).tolist() for value in numpy_state.values()]


def state_of(generator: Any) -> Any:
    """Return the state of one of the `HOST_GENERATORS`."""
    if isinstance(generator, np.random.Generator):
        return generator.bit_generator.state
    return generator.getstate() if isinstance(generator, random.Random) else generator.get_state(legacy=False)


def set_state(generator: Any, state: Any) -> None:
    """The inverse of `state_of`."""
    if isinstance(generator, np.random.Generator):
        generator.bit_generator.state = state
    elif isinstance(generator, random.Random):
        generator.setstate(state)
    else:
        generator.set_state(state)


def seed_python_and_numpy(seed: int) -> None:
    """Seed both so that neither draws the numbers of a torch generator with this seed, which uses its low 32 bits."""
    np.random.seed((seed >> 31) % 2**32)
    random.seed(seed)


@contextmanager
def kept_python_and_numpy() -> Iterator[None]:
    """Restore the global generators of `random` and NumPy after the body."""
    python_state = random.getstate()
    numpy_state = np.random.get_state(legacy=False)
    try:
        yield
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)


@contextmanager
def kept_torch_generators(device: torch.device) -> Iterator[None]:
    """Restore torch's generators of the CPU and of `device` after the body."""
    with torch.random.fork_rng(devices=[device] if device.type == "cuda" else []):
        yield


@contextmanager
def kept_generators(device: torch.device) -> Iterator[None]:
    """Restore all global generators after the body."""
    with kept_python_and_numpy(), kept_torch_generators(device):
        yield
