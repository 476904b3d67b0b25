"""Keep a model's many small Python calls off the boundaries of the interpreter's frame stack.

CPython keeps frames in chunks of 16 KiB. A call that crosses into a new chunk maps it, and its return
unmaps it (CPython's issue 142183). Below heturun's loops, a model's layers run at about that depth, where their Python
code can take twice as long.
"""

from collections.abc import Callable
from typing import Any

# A chunk's size is doubled until the frame fits. This frame takes half of 512 KiB, and never touches that memory.
STACK_SLOTS = 1 << 15


def with_room_for_callees[F: Callable[..., Any]](function: F) -> F:
    """Make a function's frame start a large chunk, the rest of which holds the frames of all that it calls."""
    function.__code__ = function.__code__.replace(co_stacksize=STACK_SLOTS)
    return function
