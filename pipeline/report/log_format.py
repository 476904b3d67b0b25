"""The log lines of SDPipe and MXNet, verbatim, and the metric sums behind them."""

from collections.abc import Mapping

Sums = Mapping[str, float]


def training_line(epochs: int, iterations: int, *, sdpipe: bool = True) -> str:
    """Return the first line of a run: SDPipe's for the training scripts, or a plain one for a user's own."""
    if not sdpipe:
        return f"Training for {epochs} epoch{'s' * (epochs != 1)} of {iterations} batch{'es' * (iterations != 1)}"
    return f"Training {epochs} epoch, each epoch runs {iterations} iteration"


def speed_line(epoch: int, batch: int, *, samples_per_s: float, shown: str) -> str:
    """Return MXNet's Speedometer line: the last window's speed and mean metrics."""
    return f"Epoch[{epoch}] Batch [{batch}]\tSpeed: {samples_per_s:.2f} samples/sec\t{shown}"


def metrics_line(step: int, metrics: Mapping[str, object]) -> str:
    """Return the line of an evaluation's metrics.

    >>> metrics_line(20, {"eval_loss": 0.123456, "eval_matrix": [[1]], "eval_count": 3})
    'step 20: eval_loss 0.12346, eval_count 3'
    """
    return f"step {step}: {metrics_text(metrics)}"


def metrics_text(metrics: Mapping[str, object], *, digits: int = 5) -> str:
    """Return the metrics that are numbers, each after its name."""
    return ", ".join(f"{name} {value:.{digits}g}" for name, value in metrics.items() if isinstance(value, int | float))


def io_line(batch: int, *, samples_per_s: float) -> str:
    """Return the line of --test-io 1."""
    return f"Batch [{batch}]\tSpeed: {samples_per_s:.2f} samples/sec"


def add_sums(first: Sums, second: Sums) -> dict[str, float]:
    """Add two dicts of metric sums key by key."""
    return {name: first.get(name, 0.0) + second.get(name, 0.0) for name in {**first, **second}}
