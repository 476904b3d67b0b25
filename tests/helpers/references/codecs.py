"""Awkward gradients for all-reduce's codecs, and their mean in NumPy."""

import numpy as np
import torch

SHAPES = {
    "tied": (33, 20),
    "large": (70, 64),
    "bias": (300,),
    "faint": (5, 3, 3, 3),  # would vanish in a block that it shared with a neighbour
    "odd": (37, 19),
    "zero": (4, 4),
    "rare": (9, 9),  # only replica 1 uses it
    "never": (6, 6),
}
_SIZES = {"faint": 2.0**-20, "tied": 2.0**16, "zero": 0}


def gradients_of(rank, update):
    """Return a replica's gradients by name. They have 18 bits, so that a host's sum is exact in any order."""
    generator = torch.Generator().manual_seed(100 * update + rank)
    gradients = {}
    for name, shape in SHAPES.items():
        if name != "never" and (name != "rare" or rank == 1):
            values = torch.randn(shape, generator=generator).mul(2**15).round().div(2**15)
            gradients[name] = values * _SIZES.get(name, 1)
    return gradients


def _quantised(values):
    blocks = np.split(values.ravel(), range(256, values.size, 256))
    units = [np.abs(block).max() / 127 or 1 for block in blocks]
    return np.concatenate([np.round(block / unit) * unit for block, unit in zip(blocks, units, strict=True)])


def assert_is_mean(means, gradients, hosts, codec):
    """Compare one replica's `means` with those of all replicas' `gradients`; `hosts` has a letter for each."""
    assert set(means) == set(SHAPES) - {"never"}
    for name, mean in means.items():
        found = mean.double().numpy().ravel()
        rows = np.stack([each.get(name, torch.zeros_like(mean)).double().numpy().ravel() for each in gradients])
        expected = rows.mean(axis=0)
        if codec == "int8" and mean.dim() > 1:
            host_sums = [rows[[at == host for at in hosts]].sum(axis=0) for host in sorted(set(hosts))]
            expected = _quantised(sum(map(_quantised, host_sums)) / len(hosts))
        errors = np.abs(found - expected)
        largest = np.abs(expected).max()
        assert errors.max() <= largest / 100, name
        if codec == "bf16":
            assert torch.equal(mean, mean.bfloat16().float()), name
        else:  # float32 may round a tie to the other level
            assert (errors > largest / 1e6).sum() <= (mean.dim() > 1), name
