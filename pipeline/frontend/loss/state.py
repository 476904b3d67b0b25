"""Find out whether a call of a loss reads what earlier calls have stored, as a queue or a count of steps is read.

The loss is called again on the same batch. What changes again, or stems from the batch, is its state; a cache is
neither. In a further call the state takes the place of the batch's entries, so the trace shows whether it reaches the
loss. That call has large counts and long lists, as late in a run. State that is only logged does not change it.
"""

from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

from torch import Tensor

from pipeline.frontend.loss.trace import Call, LossTrace, Node, Read, plain
from pipeline.models.python_state import GENERATORS, PythonState, contents_of, fill

LATE_COUNT = 1_000_003
LATE_LENGTH = 2_000


class Stored(NamedTuple):
    """The names of a loss's state, if it may matter, and whether it evidently changes the loss."""

    names: tuple[str, ...] = ()
    is_read: bool = False


def stored_state(
    call: Callable[[LossTrace, list[Tensor]], tuple[Node, float]],
    reach: Callable[[], tuple[Mapping[str, Any], Mapping[str, Tensor]]],
    earlier: LossTrace,
    first_calls: Sequence[Call],
    libraries: Collection[str],
    tolerance: float,
) -> Stored:
    """Return what a loss stores for later calls, after one call of it.

    Args:
        call: calls the loss in a trace; returns its node and value. Tensors, if any, are traced in place of the batch.
        reach: returns the holders and the tensors that the loss can reach now, by name.
        earlier, first_calls: the trace of the first call, and the calls behind its loss.
    """
    holders, tensors = reach()
    before = PythonState(holders)
    nodes = {name: earlier.node_of(tensor) for name, tensor in tensors.items()}
    loss, value = call(earlier, [])
    expected = _described(earlier.calls_behind(loss))
    changes = {name: place for name, place in before.changes().items() if not _is_generator(holders[place[0]])}
    has_generator = len(changes) < len(before.changes())

    def is_state(name: str, tensor: Tensor) -> bool:
        node = earlier.node_of(tensor)
        return node.is_of_batch or node is not nodes.get(name)

    state = [name for name, tensor in reach()[1].items() if is_state(name, tensor)]
    names = tuple(dict.fromkeys([*changes, *(name.partition("[")[0] for name in state)]))
    if not names:
        return Stored()
    has_branched = False
    # A number that reaches an operator may be an index, and a large one would end a GPU's process.
    lateness = [True] if expected == _described(first_calls) else [False, True]
    for is_late in lateness:
        trace = LossTrace(libraries, falsifies=False)
        holders_now, tensors = reach()
        unmarked = PythonState(holders_now)
        for holder, key in changes.values():
            _mark(holders[holder], key, len(before.before(holder)), trace, is_late=is_late)
        try:
            loss, later_value = call(trace, [tensors[name] for name in state if name in tensors] or [Tensor()])
        except ArithmeticError, LookupError, RuntimeError, TypeError, ValueError:
            return Stored(names)
        finally:
            unmarked.restore()
        calls = _described(trace.calls_behind(loss))
        has_other_value = not has_generator and abs(later_value - value) > tolerance * abs(value)
        if loss.is_of_batch or calls != expected or has_other_value:
            return Stored(names, is_read=True)
        has_branched |= trace.has_branched
    return Stored(names if has_branched else ())


def _described(calls: Sequence[Call]) -> list[Any]:
    return [(call.name, repr(call.numbers), call.shapes) for call in calls]


def _is_generator(holder: Any) -> bool:
    return isinstance(holder, GENERATORS)


def _mark(holder: Any, key: Any, first_length: int, trace: LossTrace, *, is_late: bool) -> None:
    """Make the trace notice comparisons of the stored numbers; late in a run, these are large, and lists are long."""

    def marked(value: Any) -> Any:
        number = plain(value)
        return Read.of(number + LATE_COUNT * is_late, trace) if type(number) in (int, float) else value

    contents = contents_of(holder)
    if isinstance(contents, dict):
        contents |= {key: marked(contents[key])} if key in contents else {}
    elif len(contents) > first_length and isinstance(holder, list | deque):
        contents = [*map(marked, contents), *contents[-1:] * (LATE_LENGTH * is_late)]
    else:
        contents = list(map(marked, contents))
    fill(holder, contents)
