"""Whether this process runs its program under `heturun --trainer`. Processes that the program starts do not."""

import threading

SPLIT_REMEDY = "run the stock Trainer with heturun --split"  # the remedy for what needs a loop of its own
_is_marked = threading.Event()


def mark_trainer_program() -> None:
    _is_marked.set()


def is_trainer_program() -> bool:
    return _is_marked.is_set()


def divided_by_rank(by: str) -> str:
    """Return the error message for training data that the function or class `by` has divided among the ranks."""
    return (
        f"the training data are divided by rank ({by}), so some would never be trained on; load the full data set on "
        "every rank, regardless of RANK and WORLD_SIZE: heturun.Trainer divides each batch among the pipelines"
    )
