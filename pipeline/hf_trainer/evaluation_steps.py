"""How a batch of a Trainer's evaluation runs through the stages. The first of three ways that fits the batch is taken:

                     in micro-batches through the pipeline                   every stage gets
    1. the step      a library's `prediction_step`, with `compute_loss`      the loss, and what is left of the logits if
                     and `preprocess_logits_for_metrics`                     metrics or predictions need them
    2. the forward   each call of the model; every rank runs the code        the model's outputs
                     around it on the whole batch
    3. lockstep      nothing; see `frontend/lockstep.py`                          each layer's results

TRL's own losses take the second way, since their head returns only a few numbers per token. So does a script's own
`prediction_step`, and code with side effects (`side_effects.py`).

The cheapest way comes first. The script's code was never traced, so a stage that cannot run that code passes an empty
message on, and the code's side effects are undone.
"""

import math
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any, NoReturn

import torch
import transformers
from torch import Tensor, nn

from pipeline.core import patches
from pipeline.errors import UserError
from pipeline.frontend.own_module import replaced
from pipeline.hf_trainer.dpo import NOT_FOR_THE_MODEL
from pipeline.hf_trainer.exchange import checksum_of_tensors
from pipeline.hf_trainer.forward_passes import NotInStages, StoresObjects
from pipeline.hf_trainer.job import TrainerJob
from pipeline.hf_trainer.microbatched import IN_16_BITS, IN_FLOAT32, Microbatched, MicrobatchSizes, Output
from pipeline.hf_trainer.model_outputs import as_output, as_plain, from_output
from pipeline.hf_trainer.precision import in_stock_precision
from pipeline.hf_trainer.side_effects import SideEffects
from pipeline.hf_trainer.trl_metrics import trl_class
from pipeline.loading.counting import Count, LabelCount
from pipeline.models.modes import all_modules
from pipeline.models.tensor_access import tensors_in
from pipeline.torch_internals import tree_map_only
from pipeline.train.plan import AMP

Prediction = tuple[Any, Any, Any]  # loss, logits, labels
Step = Callable[..., Prediction]  # a `prediction_step`
Preprocess = Callable[[Any, Any], Any]


class EvaluationSteps:
    """The steps of one evaluation, on a job that has started. All stages of a pipeline call each method."""

    def __init__(self, trainer: Any, job: TrainerJob) -> None:
        self._trainer = trainer
        self._job = job
        self._device = job.world.device
        self._amp = AMP[job.settings.amp]
        self._trl_class = trl_class(trainer)
        has_own_loss_of_rows = job.loss.is_custom and job.loss_kind.has_rows
        # TRL's loss sees whole batches.
        self._has_trl_batches = self._trl_class is not None and not has_own_loss_of_rows
        self._functions: dict[Hashable, Microbatched] = {}  # keyed by purpose and the form of the batches
        self._refused = set(job.passes.storing_objects)
        self._has_tried_step = False  # whether the first way was tried for the current batch

        batch = job.batch
        count = batch.microbatches[job.pipeline]
        samples = math.ceil(batch.sizes[job.pipeline] / count)
        self._sizes = MicrobatchSizes(samples=samples, count=count, min_samples=job.least_samples)

        has_wide_weights = all(parameter.dtype.itemsize >= 4 for parameter in job.model.parameters())
        is_float32 = has_wide_weights and self._amp is None and self._device.type == "cpu"  # a GPU may use TF32
        all_in_float32 = job.passes.are_alike(is_float32) and is_float32
        self._tolerance = IN_FLOAT32 if all_in_float32 else IN_16_BITS

    # --- in place of `prediction_step`

    def own_step(self, step: Step, /, *more: Any, **named: Any) -> Prediction:
        """Run a script's own step."""
        with self._serving_forwards():
            return step(*more, **named)

    def library_step(
        self,
        step: Step,
        preprocess: Preprocess | None,
        /,
        model: nn.Module,
        inputs: Any,
        prediction_loss_only: bool,
        ignore_keys: list[str] | None = None,
    ) -> Prediction:
        """Run the step of transformers or TRL, and `preprocess` on its logits."""
        trainer = self._trainer
        is_seq2seq = isinstance(trainer, transformers.Seq2SeqTrainer)
        generates = is_seq2seq and trainer.args.predict_with_generate and not prediction_loss_only
        has_trl_head = self._trl_class is not None and "prediction_step" in vars(self._trl_class)
        with replaced(self, _has_tried_step=True):
            prediction = None
            if has_trl_head and not prediction_loss_only and not self._job.loss.is_custom:
                prediction = self._trl_step_with_logits(step, preprocess, model, inputs)
            elif not generates:
                prediction = self._whole_step(step, preprocess, model, inputs, prediction_loss_only, ignore_keys)
            if prediction is None:
                with self._serving_forwards(loss_only=generates and trainer.label_smoother is None):
                    loss, logits, labels = step(model, inputs, prediction_loss_only, ignore_keys=ignore_keys)
                if preprocess is not None and logits is not None:
                    logits = preprocess(logits, labels)
                prediction = (loss, logits, labels)

        # Trainer accumulates all batches' results on their device, which should not fill every stage's GPU.
        return _moved(prediction, self._device if trainer.args.batch_eval_metrics else "cpu")

    def inherited_step(
        self, step: Step, model: nn.Module, inputs: Any, loss_only: bool, ignore_keys: list[str] | None
    ) -> Prediction:
        """Run the step of transformers, which an override has called."""
        prediction = None
        if not self._has_tried_step:
            prediction = self._whole_step(step, None, model, inputs, loss_only, ignore_keys)
        if prediction is None:
            return step(model, inputs, loss_only, ignore_keys=ignore_keys)
        return _moved(prediction, self._device)

    # --- the first way

    def _whole_step(
        self,
        step: Step,
        preprocess: Preprocess | None,
        model: nn.Module,
        inputs: Any,
        loss_only: bool,
        ignore_keys: list[str] | None,
    ) -> Prediction | None:
        """Return the result of a step in host memory; None if it has to take another way."""
        trainer = self._trainer
        job = self._job
        kind = job.loss_kind
        purpose = ("step", loss_only, *sorted(inputs))
        if self._has_trl_batches or model is not job.model or purpose in self._refused:
            return None

        def predict(model: nn.Module, part: Mapping[str, Any]) -> Output:
            reads_outputs = job.loss.reads_outputs or not loss_only
            with (
                patches.EVALUATION_IN_PARTS.applied(
                    trainer,
                    _prepare_inputs=lambda prepared: prepared,
                    _get_num_items_in_batch=lambda *_: part.get("items"),
                    log=_refuse_log,
                ),
                self._as_main_process(),
                in_stock_precision(model, trainer.args) if reads_outputs else nullcontext(),
            ):
                loss, logits, labels = step(model, dict(part["inputs"]), loss_only, ignore_keys=ignore_keys)
                if preprocess is not None and logits is not None:
                    logits = preprocess(logits, labels)
            return Output(loss, (logits, labels))

        batch = trainer._prepare_inputs(dict(inputs))
        code = {} if loss_only else {"preprocess_logits_for_metrics": preprocess}
        if job.loss.is_custom:
            code |= job.loss.own_code()
        output = self._run(
            purpose,
            predict,
            batch,
            items=trainer._get_num_items_in_batch([batch], self._device),
            count=kind.count,
            code=code,
            needs_outputs=not loss_only,
            is_tested=loss_only and kind.mean.is_mean and job.loss.has_labels,
        )
        if output is None:
            return None
        logits, labels = output.rest
        return output.loss, logits, labels

    def _trl_step_with_logits(
        self, step: Step, preprocess: Preprocess | None, model: nn.Module, inputs: Any
    ) -> Prediction | None:
        """Get the logits from a forward of their own, as SFT and DPO do, and preprocess them on the last stage."""
        label_key = "input_ids" if self._trl_class.__name__ == "DPOTrainer" else "labels"
        purpose = ("logits", *sorted(inputs))
        if preprocess is None or purpose in self._refused:
            return None

        def predict(model: nn.Module, part: Mapping[str, Any]) -> Output:
            values = part["inputs"]
            arguments = {name: values[name] for name in values if name not in ("labels", *NOT_FOR_THE_MODEL)}
            with self._as_main_process(), in_stock_precision(model, self._trainer.args):
                logits = model(**arguments | {"use_cache": False}).logits
                return Output(None, (preprocess(logits, values.get(label_key)), values.get(label_key)))

        batch = self._trainer._prepare_inputs(dict(inputs))
        output = self._run(purpose, predict, batch, code={"preprocess_logits_for_metrics": preprocess})
        if output is None:
            return None
        with self._serving_forwards():
            loss, _, _ = step(model, inputs, True)
        logits, labels = output.rest
        return loss, logits, labels

    @contextmanager
    def _as_main_process(self) -> Iterator[None]:
        """Let the first pipeline run a script's main-rank-only code, which the main rank itself may never reach."""
        with ExitStack() as stack:
            if self._job.peers.is_logging_rank:
                for state in (self._trainer.args.distributed_state, self._trainer.accelerator.state):
                    stack.enter_context(patches.AS_PROCESS_ZERO.applied(state, process_index=0))
            yield

    # --- the second way

    @contextmanager
    def _serving_forwards(self, *, loss_only: bool = False) -> Iterator[None]:
        """Run the `with` block's calls of a split model through the pipeline; `loss_only` if it reads only the loss."""
        with replaced(self._job.methods, pipelined_forward=partial(self._forward, loss_only)):
            yield

    def _forward(
        self, loss_only: bool, forward: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> Any:
        """Return the result of the model's own `forward`; None if it has to run in lockstep."""
        positions = [f"argument {index}" for index in range(len(args))]
        batch = dict(zip(positions, args, strict=True)) | dict(kwargs)
        items = batch.pop("num_items_in_batch", None)

        def call(model: nn.Module, part: Mapping[str, Any]) -> Output:
            named = dict(part["inputs"])
            positional = [named.pop(position) for position in positions]
            if "num_items_in_batch" in kwargs:
                named["num_items_in_batch"] = part.get("items")
            result = forward(*positional, **named)
            if loss_only:
                result = {"loss": result["loss"] if isinstance(result, dict) else result[0]}
            return as_output(result)

        count = self._job.loss_kind.labels
        if self._trl_class is not None:  # DPO makes its labels inside the loss
            count = LabelCount("labels", shifted=True)
        purpose = ("forward", loss_only, *sorted(batch))
        output = self._run(purpose, call, batch, items=items, count=count, code={}, needs_outputs=not loss_only)
        if output is None:
            return None
        return from_output(_moved(output, self._device))

    # --- both

    def _run(
        self,
        purpose: Hashable,
        function: Callable[[nn.Module, Mapping[str, Any]], Output],
        batch: Mapping[str, Any],
        *,
        code: Mapping[str, Any],
        items: Any = None,
        count: Count | None = None,
        needs_outputs: bool = True,
        is_tested: bool = False,
    ) -> Output | None:
        """Return the result of `function` for the batch, run in micro-batches; None if the stages cannot run it.

        Args:
            code: the script's functions and objects that `function` uses, by name.
            items, count, is_tested: see `Microbatched`.
            needs_outputs: see `ForwardPasses.run`.
        """
        job = self._job
        if purpose in self._refused:
            return None
        if purpose not in self._functions:
            self._functions[purpose] = Microbatched(
                self._sizes,
                _if_countable(count, batch),
                self._tolerance,
                may_split=self._may_split(),
                is_tested=is_tested,
            )
        microbatched = self._functions[purpose]

        def run(microbatches: Sequence[Mapping[str, Any]], is_test: bool) -> list[Output]:
            watched = {**code, **job.loss.added_to_state()}
            owners = owners_of_attributes(self._trainer, job)
            effects = SideEffects(job.model, self._device, watched, owners, job.loss.other_models())
            results = job.passes.run(
                lambda model, part: as_plain(tuple(function(model, part))),
                microbatches,
                needs_outputs=needs_outputs,
                effects=effects,
            )
            if is_test:
                effects.undo()
            return [Output(*result) for result in results]

        try:
            batch = as_plain(batch)
            self._check_fits(batch)
            with job.call():
                output = microbatched(run, batch, items)
        except NotInStages as refusal:
            self._refused.add(purpose)
            if isinstance(refusal, StoresObjects):
                job.passes.storing_objects.add(purpose)
            job.peers.inform_once(f"evaluation sends the outputs of whole batches to every stage, since {refusal}")
            return None
        if microbatched.differs_in_parts:
            job.peers.inform_once(
                "evaluation runs each batch as one micro-batch, since splitting the batch changes the result"
            )
        return output

    def _may_split(self) -> bool:
        """Whether a batch's rows may be independent. Under TRL they are, since its losses pair them after the model."""
        kind = self._job.loss_kind
        if self._has_trl_batches:
            return True
        return kind.has_rows and kind.may_weight_parts

    def _check_fits(self, batch: Mapping[str, Any]) -> None:
        """Raise `NotInStages` if it is clear without trying that the pipeline cannot run this batch."""
        job = self._job
        plan = job.cut_plan
        is_training = any(module.training for module in all_modules(job.model))
        batch_checksum = checksum_of_tensors(tensors_in(sorted(batch.items()))) if job.world.num_stages > 1 else 0
        if not job.passes.are_alike([batch_checksum, is_training]):
            raise NotInStages("the stages have different inputs")
        if is_training:
            raise NotInStages("the model is in training mode")
        if any(plan.attributes.values()) or plan.carried:
            raise NotInStages("the forward pass stores values in the model's attributes")


def owners_of_attributes(trainer: Any, job: TrainerJob) -> dict[str, object]:
    """Return, by name, the trainer, its state, and the modules whose attributes the loss was seen to assign."""
    owners: dict[str, object] = {"self": trainer, "self.state": trainer.state}
    for name in job.cut_plan.assigned:
        path = name.rpartition(".")[0]
        owners[f"model.{path}".rstrip(".")] = job.model.get_submodule(path)
    return owners


def _moved[T](value: T, device: torch.device | str) -> T:
    moved: T = tree_map_only(Tensor, lambda tensor: tensor.to(device), value)
    return moved


def _if_countable(count: Count | None, batch: Mapping[str, Any]) -> Count | None:
    """Return `count`, or None if this kind of batch lacks what it counts, as a prediction's batches may."""
    try:
        if count is not None:
            count(batch)
    except AttributeError, LookupError, TypeError, UserError:
        return None
    return count


def _refuse_log(*_: Any, **__: Any) -> NoReturn:
    raise NotInStages("the evaluation code calls self.log")
