"""Divide a whole number of samples among pipelines."""

from collections.abc import Sequence


def proportional_shares(samples: int, weights: Sequence[int]) -> tuple[int, ...]:
    """Divide samples in proportion to `weights`; the shares with the largest remainders get one more sample.

    >>> proportional_shares(256, (24, 8)), proportional_shares(16, (1, 1, 1))
    ((192, 64), (6, 5, 5))
    """
    shares = [divmod(samples * weight, sum(weights)) for weight in weights]
    by_remainder = sorted(range(len(weights)), key=lambda index: -shares[index][1])
    longer = set(by_remainder[: samples - sum(whole for whole, _ in shares)])
    return tuple(whole + (index in longer) for index, (whole, _) in enumerate(shares))
