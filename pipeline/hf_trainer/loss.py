"""A Trainer's `compute_loss` as the loss of a pipeline, and the values that it records for the log.

Only the last stage runs `compute_loss` to its end, once per micro-batch, and start-up runs it several times. So its
changes to the trainer's attributes are undone, unless the subclass's `log` needs them; see `records.py` and
`trl_metrics.py`. What an update leaves in `trainer.state` stays, since callbacks read it there.
"""

import inspect
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import numpy as np
import transformers
from torch import Tensor, nn

from pipeline.core import patches
from pipeline.core.signatures import signature_of
from pipeline.frontend.own_module import replaced
from pipeline.hf_trainer.dpo import Reference, keeping_checkpointing, reference_of
from pipeline.hf_trainer.loss_weights import loss_weights_of
from pipeline.hf_trainer.precision import in_stock_precision
from pipeline.hf_trainer.trl_metrics import TrlMetrics, has_trl_metrics, trl_class
from pipeline.models.python_state import PythonState, Reachable
from pipeline.models.tensor_access import tensors_in
from pipeline.torch_internals import DisableTorchFunction

LONG_RUN_STEPS = 100_000  # stands for the length of a run that has not begun
IN_STATE = "state."  # prefix of the name of a record in `trainer.state`
_SCALARS = (bool, int, float, str, type(None))
# Arguments that differ between hosts or attempts, and that no loss depends on.
_OF_PROCESS = ("output_dir", "logging_dir", "run_name", "local_rank", "resume_from_checkpoint", "distributed_state")
# What transformers, TRL and heturun add to a trainer after its construction, to keep track of the run.
_OF_RUN = (
    *("_globalstep_last_logged", "_initial_global_step", "_initial_num_input_tokens_seen", "_tr_loss"),
    *("_total_loss_scalar", "_eval_dataloaders", "model_preparation_time", "push_in_progress"),
    *("_metrics", "_total_train_tokens", "_precompute_ref_logps"),
)


@dataclass
class Collected:
    """The values recorded by the micro-batches that have ended on this rank in an update, by micro-batch number."""

    metrics: dict[int, dict[str, float]] = field(default_factory=dict)  # TRL's metrics
    log_calls: dict[int, list[dict[str, Any]]] = field(default_factory=dict)


class TrainerLoss:
    """The loss function; it takes the result of `batches.microbatch`.

    Args:
        inherited: the attributes that transformers' own class has.

    Attributes:
        recorded_in: the attributes in which `compute_loss` has stored values, such as "seen" and "state.tokens".
        keeps_records: whether those values stay on the last stage in training. The job sets this attribute.
        has_labels: false if the model is cut on a batch for prediction, whose outputs then stand in for a loss.
        trl_metrics: the metrics of a TRL trainer; None for any other trainer.
    """

    def __init__(self, trainer: Any, inherited: Collection[str]) -> None:
        self.recorded_in: set[str] = set()
        self.keeps_records = False
        self.has_labels = True
        self.trl_metrics = TrlMetrics(trainer) if has_trl_metrics(trainer) else None
        self._trainer = trainer
        self._inherited = inherited
        self._collected: Collected | None = None
        self._log_calls: list[dict[str, Any]] = []  # what the latest `compute_loss` has passed to `self.log`

    @cached_property
    def reference(self) -> Reference | None:
        """DPO's reference model, if the micro-batches carry its results."""
        return reference_of(self._trainer)

    def own_code(self) -> dict[str, Any]:
        """Return, by name, what a custom loss may use: the script's class, its attributes, and its functions."""
        trainer = self._trainer
        code = {f"self.{name}": value for name, value in self._attributes_of_subclass().items()}
        code[type(trainer).__name__] = type(trainer)
        code["compute_loss"] = getattr(trainer.compute_loss, "__func__", trainer.compute_loss)
        code["compute_loss_func"] = trainer.compute_loss_func
        return code

    def users_code(self) -> dict[str, Any]:
        """Return the part of `own_code` in which a loss may keep state that `undoing_records` does not undo."""
        if not self.is_custom:
            return {}
        trainer = self._trainer
        attributes = self._attributes_of_subclass().items()
        code = {f"self.{name}": value for name, value in attributes if isinstance(value, nn.Module | Tensor)}
        for name in ("compute_loss", "compute_loss_func"):
            function = getattr(trainer, name)
            code[name] = function.__func__ if getattr(function, "__self__", None) is trainer else function
        return code

    def namespaces(self) -> dict[str, Any]:
        """Return the dicts in which a custom loss may store values, which `undoing_records` restores."""
        return {"self": vars(self._trainer), "state": vars(self._trainer.state)}

    def determinants(self) -> list[Any]:
        """Return what the loss depends on, besides the model. This method and the next two form a `StatefulLoss`."""
        trainer = self._trainer
        code = self.own_code()
        for name in self._attributes_of_subclass():
            is_method_of_loop = callable(getattr(transformers.Trainer, name, None))  # heturun wraps some such methods
            if is_method_of_loop or name in _OF_RUN:
                del code[f"self.{name}"]
        arguments = {name: value for name, value in vars(trainer.args).items() if name not in _OF_PROCESS}
        inherited = [trainer.label_smoother, trainer.label_names, trainer.model_accepts_loss_kwargs]
        return [code, arguments, inherited, self.other_models(), self.has_labels]

    def learned(self) -> list[str]:
        return [] if self.trl_metrics is None else list(self.trl_metrics.names)

    def learn(self, learned: list[str]) -> None:
        if self.trl_metrics is not None:
            self.trl_metrics.names |= dict.fromkeys(learned)

    def other_models(self) -> list[nn.Module]:
        """Return the models in the trainer's attributes that it does not train, such as a teacher."""
        trainer = self._trainer
        return [value for value in vars(trainer).values() if value is not trainer.model and _is_model(value)]

    def _attributes_of_subclass(self) -> dict[str, Any]:
        attributes = vars(self._trainer).items()
        return {name: value for name, value in attributes if name not in self._inherited and not _is_model(value)}

    def added_to_state(self) -> dict[str, Any]:
        """Return, by name, what the program has added to `trainer.state`, such as a count of tokens."""
        stock_fields = transformers.TrainerState.__dataclass_fields__
        attributes = vars(self._trainer.state).items()
        return {f"{IN_STATE}{name}": value for name, value in attributes if name not in stock_fields}

    @property
    def recorded_in_state(self) -> set[str]:
        return {name for name in self.recorded_in if name.startswith(IN_STATE)}

    @property
    def log_lacks_records(self) -> bool:
        """Whether a subclass's `log` would miss values of the loss on some rank."""
        return bool(self.recorded_in if self.keeps_records else self.recorded_in - self.recorded_in_state)

    def share_state(self, names: Collection[str], exchange: Callable[[Any], Any]) -> None:
        """Replace the numbers that `names` selects in `trainer.state` by another stage's, which `exchange` returns."""
        state = vars(self._trainer.state)
        numbers = {name: value for name, value in state.items() if IN_STATE + name in names and _is_plain(value)}
        state.update(exchange(numbers))

    @property
    def stated_mean(self) -> Any:
        """What the user says that the loss is a mean over, if anything."""
        stated = self._trainer.loss_is_mean_over
        if inspect.ismethod(stated) and not signature_of(stated).parameters:  # a plain function in a class body
            return stated.__func__
        return stated

    @property
    def is_custom(self) -> bool:
        """Whether the trainer computes the loss with code other than that of transformers and `trl_class`."""
        module = str(getattr(self._trainer.compute_loss, "__module__", None))
        is_known = module.startswith("transformers.") or module == getattr(trl_class(self._trainer), "__module__", None)
        return self._trainer.compute_loss_func is not None or not is_known

    @property
    def has_known_base(self) -> bool:
        """Whether the trainer derives from a class of TRL whose loss is known."""
        return trl_class(self._trainer) is not None

    def is_chosen_by(self, inputs: Mapping[str, Any]) -> bool:
        """Whether a batch names one of several losses in a dict of the trainer's, such as that of its data set."""
        names = [value for value in inputs.values() if isinstance(value, str)]
        tables = [value for value in self._attributes_of_subclass().values() if isinstance(value, dict)]
        return any(len(table) > 1 and callable(table.get(name)) for table in tables for name in names)

    @property
    def has_own_log(self) -> bool:
        """Whether a subclass overrides `log`, and so may log what its loss has stored."""
        library_class = trl_class(self._trainer) or transformers.Trainer
        return type(self._trainer).log is not library_class.log

    @property
    def reads_outputs(self) -> bool:
        """Whether the loss is computed outside the model, which transformers' own `compute_loss` does not do."""
        trainer = self._trainer
        return self.is_custom or self.trl_metrics is not None or trainer.label_smoother is not None

    @property
    def adds_router_loss(self) -> bool:
        """Whether one of TRL's trainers adds the auxiliary loss of a mixture of experts."""
        return self.trl_metrics is not None and bool(getattr(self._trainer, "aux_loss_enabled", False))

    def __call__(self, model: nn.Module, batch: Mapping[str, Any]) -> Tensor:
        collected = self._collected
        if collected is None or not self.keeps_records:
            return self._compute(model, batch)
        # Undo the records of a stage that leaves the loss midway, of a recomputation, and of an idle pipeline.
        ended_before = len(collected.log_calls)
        with self.undoing_records(unless=lambda: len(collected.log_calls) > ended_before):
            return self._compute(model, batch)

    def _compute(self, model: nn.Module, batch: Mapping[str, Any]) -> Tensor:
        self._log_calls = []
        trainer = self._trainer
        inputs = dict(batch["inputs"])
        if not self.has_labels:
            if getattr(getattr(model, "config", None), "is_encoder_decoder", False) and "input_ids" in inputs:
                inputs.setdefault("decoder_input_ids", inputs["input_ids"])
            return next(output for output in tensors_in(model(**inputs)) if output.is_floating_point()).mean()
        taking_metrics = nullcontext() if self.trl_metrics is None else self.trl_metrics.taking()
        with_reference = nullcontext() if self.reference is None else self.reference.supplying(model, inputs)
        precision = in_stock_precision(model, trainer.args) if self.reads_outputs else nullcontext()
        with (
            with_reference,
            keeping_checkpointing(trainer),
            taking_metrics as metrics,
            precision,
            trainer.compute_loss_context_manager(),
        ):
            loss = trainer.compute_loss(model, inputs, num_items_in_batch=batch.get("items"))
        if self._collected is not None and (metrics or self._log_calls or self.keeps_records):
            number = int(batch["number"])
            if number >= 0:
                self._collected.metrics[number] = metrics or {}
                self._collected.log_calls[number] = self._log_calls
        scaled: Tensor = loss * batch["scale"]
        return scaled

    @contextmanager
    def collecting(self) -> Iterator[Collected]:
        """Yield what the micro-batches of the update in the body record."""
        collected = Collected()
        with replaced(self, _collected=collected):
            yield collected

    def at_last_step(self) -> AbstractContextManager[None]:
        """Return a context in which the trainer's state is that of the end of training."""
        state = self._trainer.state
        args = self._trainer.args
        max_steps = state.max_steps or max(args.max_steps, 0) or LONG_RUN_STEPS
        return patches.LAST_STEP.applied(
            state, global_step=max_steps - 1, max_steps=max_steps, epoch=args.num_train_epochs
        )

    @contextmanager
    def undoing_records(
        self, unless: Callable[[], bool] = lambda: False, *, keeps_state: bool = False
    ) -> Iterator[None]:
        """Restore the subclass's attributes and `trainer.state` after the body, and hold back calls of `log`."""
        trainer = self._trainer
        with (
            self._undoing({"": vars(trainer)}, self._attributes_of_subclass(), unless),
            self._undoing({"state": vars(trainer.state)}, self.added_to_state(), lambda: keeps_state or unless()),
            patches.TRAINING_LOG.applied(trainer, log=self._hold_back),
        ):
            yield

    @contextmanager
    def _undoing(
        self, namespace: Mapping[str, Any], attributes: Mapping[str, Any], unless: Callable[[], bool]
    ) -> Iterator[None]:
        """Record and undo what the body changes in an object's namespace, and inside the given attributes."""
        with DisableTorchFunction():  # a stage's forward must not record these operations as part of the loss
            reached = Reachable(None, attributes, functions=False, skip=[self._trainer.model])
            # The stages update and release the loss's own weights, which must not be undone.
            weights = loss_weights_of(self._trainer.model).values()
            trained = {id(part) for weight in weights for part in (weight, vars(weight))}
            holders = {name: holder for name, holder in reached.holders.items() if id(holder) not in trained}
            scalars = [
                (name, tensor, tensor._version, tensor.detach().clone())
                for name, tensor in reached.tensors.values()
                if id(tensor) not in trained and tensor.numel() == 1
            ]
        before = PythonState({**namespace, **holders})
        try:
            yield
        finally:
            changed = list(before.changes())
            undoes = not unless()
            if undoes:
                before.restore()
            with DisableTorchFunction():
                for name, tensor, version, value in scalars:
                    if tensor._version != version:
                        changed.append(name)
                        if undoes:
                            tensor.detach().copy_(value)
            self.recorded_in |= {_attribute_in(path) for path in changed}

    def _hold_back(self, logs: Mapping[str, Any], *_: Any, **__: Any) -> None:
        self._log_calls.append(dict(logs))


def _is_model(value: Any) -> bool:
    return isinstance(value, nn.Module) and next(value.parameters(), None) is not None


def _attribute_in(path: str) -> str:
    """Return the attribute of the trainer or its state with which a path such as "state.tokens['all']" begins."""
    prefix = IN_STATE if path.startswith(IN_STATE) else ""
    return prefix + re.split(r"\W", path.removeprefix(prefix))[0]


def _is_plain(value: Any) -> bool:
    """Whether a value is a scalar or a dict of scalars, which, unlike a list of records, does not grow with the run."""
    if type(value) is dict:
        return all(type(key) in _SCALARS and _is_plain(element) for key, element in value.items())
    return type(value) in _SCALARS or (isinstance(value, Tensor | np.number) and value.ndim == 0)
