"""The callbacks of `heturun.fit`, which have the interface of transformers' `TrainerCallback`.

`args` has the run's options, and `model` holds only the rank's own stage. A checkpoint stores the state of the logging
rank's callbacks, from before `on_save`. A request from `on_log` to stop or save takes effect shortly afterwards;
under all-reduce with a schedule that flushes, at that very step.
"""

import inspect
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, override

from pipeline.core.signatures import signature_of
from pipeline.errors import UserError
from pipeline.stage.json_state import decode, encode

EVENTS = ("on_train_begin", "on_log", "on_evaluate", "on_save", "on_train_end")


@dataclass(frozen=True, kw_only=True)
class TrainerState:
    """The state of the run that a callback receives.

    Attributes:
        epoch: the number of epochs done, including the fraction of the current epoch.
        best_metric, best_global_step, best_model_checkpoint: in `on_evaluate`, they exclude the current validation.
        is_world_process_zero: whether this is the rank that logs.
        log_history: the logs that `on_log` has received on this rank since the job began, each with its `step`.
    """

    global_step: int
    max_steps: int
    epoch: float
    best_metric: float | None
    best_global_step: int | None
    best_model_checkpoint: str | None
    is_world_process_zero: bool
    is_local_process_zero: bool
    log_history: list[dict[str, Any]]


@dataclass
class TrainerControl:
    """The requests that a callback may make, on any rank; all ranks then carry them out together."""

    should_training_stop: bool = False
    should_save: bool = False

    @override
    def __setattr__(self, name: str, value: Any) -> None:
        if name not in self.__dataclass_fields__:
            raise UserError(
                f"a callback sets control.{name}, but fit supports only should_training_stop and should_save; set "
                "eval_steps= or disp_batches=, or use heturun.Trainer"
            )
        super().__setattr__(name, value)


def events_of(callback: Any) -> set[str]:
    """Return the events that a callback handles, apart from the empty methods of `TrainerCallback`."""
    methods = {name: getattr(callback, name) for name in dir(callback) if name.startswith("on_")}
    return {
        name
        for name, method in methods.items()
        if callable(method) and getattr(method, "__qualname__", "") != f"TrainerCallback.{name}"
    }


def handles(callbacks: Sequence[Any], event: str) -> bool:
    """Return whether any callback handles an event."""
    return any(event in events_of(callback) for callback in callbacks)


def checked_callbacks(callbacks: Any) -> tuple[Any, ...]:
    """Return the callbacks as objects; a class is called without arguments.

    Raises:
        UserError: a callback handles no event, or an unsupported event, or has state that cannot be stored.
    """
    if not isinstance(callbacks, list | tuple | None):
        raise UserError(f"callbacks is a {type(callbacks).__name__}; pass a list, as in callbacks=[MyCallback()]")
    instances = tuple(
        callback_or_class() if isinstance(callback_or_class, type) else callback_or_class
        for callback_or_class in callbacks or ()
    )
    for callback in instances:
        events = events_of(callback)
        name = type(callback).__name__
        unsupported = sorted(events - set(EVENTS))
        if unsupported:
            raise UserError(
                f"the callback {name} defines {', '.join(unsupported)}, but fit calls only {', '.join(EVENTS)}; use "
                "heturun.Trainer, or a custom training loop with heturun.Pipeline"
            )
        if not events:
            raise UserError(f"{name} is not a callback; pass an object with any of the methods {', '.join(EVENTS)}")
    states_of(instances)  # raises now, rather than at the first checkpoint
    return instances


def call(
    callbacks: Sequence[Any], event: str, args: Any, state: TrainerState, control: TrainerControl, **more: Any
) -> None:
    """Call each callback's method for an event, with the keywords in `more` that the method accepts."""
    for callback in callbacks:
        method = getattr(callback, event, None)
        if not method:
            continue
        parameters = signature_of(method).parameters
        takes_all = any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values())
        keywords = {name: value for name, value in more.items() if takes_all or name in parameters}
        returned = method(args, state, control, **keywords)
        control.should_training_stop |= getattr(returned, "should_training_stop", False)
        control.should_save |= getattr(returned, "should_save", False)


def states_of(callbacks: Sequence[Any]) -> list[list[Any]]:
    """Return [class name, JSON state] of the callbacks that have a state; raises `UserError` if it cannot be stored."""
    states = []
    for callback in callbacks:
        name = type(callback).__name__
        state = _state_of(callback)
        if state is None:
            continue
        try:
            states.append([name, encode(state, strict=True)])
        except TypeError as error:
            raise UserError(
                f"cannot save callback {name}'s state: {error}; store only numbers, strings or tensors in it"
            ) from None
    return states


def _state_of(callback: Any) -> Any:
    if hasattr(callback, "state_dict") and hasattr(callback, "load_state_dict"):
        return callback.state_dict()
    export_state = getattr(callback, "state", None)  # transformers' ExportableState
    if inspect.ismethod(export_state):
        return export_state().get("attributes")
    return None


def load_states(callbacks: Sequence[Any], states: Sequence[Sequence[Any]]) -> None:
    """Give each state of `states_of` to the next callback of its class, if there is one."""
    waiting = list(callbacks)
    for name, state in states:
        waiting_names = [type(callback).__name__ for callback in waiting]
        if name not in waiting_names:
            continue
        callback = waiting.pop(waiting_names.index(name))
        if hasattr(callback, "load_state_dict"):
            callback.load_state_dict(decode(state))
        elif _state_of(callback) is not None:
            vars(callback).update(decode(state))
