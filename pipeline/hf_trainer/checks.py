"""What `heturun.Trainer` refuses: a changed transformers, and arguments and subclasses that it cannot honour."""

import inspect
import os
from collections.abc import Callable, Iterable, Mapping
from functools import cache, wraps
from typing import Any

import transformers

from pipeline.cluster.world import World
from pipeline.core.attempt import current_attempt
from pipeline.core.log import get_logger
from pipeline.core.options.flags import option
from pipeline.core.shares import proportional_shares
from pipeline.core.signatures import signature_of
from pipeline.core.tested_versions import tested_range
from pipeline.errors import UserError
from pipeline.frontend.options import Options
from pipeline.hf_trainer.trl_metrics import trl_class
from pipeline.models.python_state import is_ours, names_in
from pipeline.sync.config import selecting_option
from pipeline.sync.registry import FOR_TRAINER
from pipeline.unchanged.trainer_program import SPLIT_REMEDY, is_trainer_program

logger = get_logger(__name__, rank_zero_only=True)


ANY_PARAMETERS = "..."
ATTRIBUTE = "(an attribute)"
# Each overridden or used private member of Trainer -> its first parameters. Optional parameters may follow. After
# "...", any parameters may follow and are passed on; the names after "..." must be among them.
RELIED_ON = {
    "train": "resume_from_checkpoint ...",
    "get_batch_samples": "epoch_iterator num_batches device ...",
    "prediction_step": "model inputs prediction_loss_only ignore_keys",
    "floating_point_ops": "inputs",
    "compute_loss": "model inputs return_outputs num_items_in_batch",
    "training_step": "model inputs num_items_in_batch",
    "get_total_train_batch_size": "args",
    "_get_num_items_in_batch": "batch_samples device",
    "_track_num_input_tokens": "inputs",
    "_prepare_inputs": "inputs",
    "_move_model_to_device": "model device",
    "evaluation_loop": "dataloader description prediction_loss_only ignore_keys metric_key_prefix",
    "_evaluate": ANY_PARAMETERS,
    "_inner_training_loop": "batch_size ...",
    "_prepare_for_training": ANY_PARAMETERS,
    "_run_epoch": "... epoch train_dataloader",
    "_maybe_log_save_evaluate": ANY_PARAMETERS,
    "save_model": "output_dir _internal_call",
    "_save": "output_dir state_dict",
    "_save_checkpoint": "model trial",
    "_save_optimizer_and_scheduler": "output_dir",
    "_save_rng_state": "output_dir",
    "_load_rng_state": "checkpoint",
    "_load_best_model": "",
    "_load_from_checkpoint": "resume_from_checkpoint model",
    "_issue_warnings_after_load": "load_result",
    "_load_optimizer_and_scheduler": "checkpoint",
    "_get_collator_with_removed_columns": "data_collator description",
    "get_resumed_dataloader": ANY_PARAMETERS,
    "_prepare_input": ANY_PARAMETERS,
    "_get_grad_norm": ANY_PARAMETERS,
    "_clip_grad_norm": ANY_PARAMETERS,
    "_wrap_model": ANY_PARAMETERS,
    "_tr_loss": ATTRIBUTE,
    "_globalstep_last_logged": ATTRIBUTE,
    "_train_batch_size": ATTRIBUTE,
}
REPLACED = ("hyperparameter_search", "end")  # only programs call these overrides, which need nothing of the originals
IN_EVERY_TRAINING = (  # an override of these methods must call `super()`, or it bypasses the pipeline
    *("train", "_inner_training_loop", "_run_epoch", "training_step", "_maybe_log_save_evaluate"),
    *("_get_grad_norm", "_wrap_model"),
)
_MAY_CALL_INSTEAD = {"_load_best_model": "_load_from_checkpoint"}

_SHARDS = "heturun splits the model into stages instead"
_NEEDS_OFF = {  # argument -> why it must not be set
    "deepspeed": _SHARDS,
    "deepspeed_plugin": _SHARDS,
    "fsdp": _SHARDS,
    "parallelism_config": _SHARDS,
    "fp16_full_eval": "stages do not cast their weights for evaluation",
    "bf16_full_eval": "stages do not cast their weights for evaluation",
    "save_on_each_node": "the stages write one checkpoint together, to a shared file system",
    "torch_compile_mode": "stages are compiled with the defaults of torch.compile",
    "debug": "its hooks read the weights of all layers",
    "activation_offloading": "it expects each backward pass right after its forward pass",
}
_NEEDS_ON = {
    "average_tokens_across_devices": "the loss is always a mean over the global batch",
    "dataloader_in_order": "all ranks must get their batches in the same order",
}
_NOT_WITH_REPLAN = {
    "save_only_model": "a relaunch needs the optimiser's state",
    "ignore_data_skip": "a relaunch would restart the epoch",
}
_FROM_ARGUMENTS = {  # option of heturun -> the argument that takes its place
    "epochs": "num_train_epochs",
    "max_steps": "max_steps",
    "global_batch": "gradient_accumulation_steps",
    "accumulate": "gradient_accumulation_steps",
    "learning_rate": "learning_rate",
    "checkpoint": "output_dir",
    "resume": "resume_from_checkpoint",
}


def check_transformers() -> None:
    """Raise `UserError` unless the installed Trainer has the members that are relied on, and still uses them."""
    methods = [inspect.unwrap(member) for member in vars(transformers.Trainer).values() if inspect.isfunction(member)]
    used = {name for method in methods for name in method.__code__.co_names}
    for name, parameters in RELIED_ON.items():
        change = _change_of(name, parameters) if name in used else "Trainer does not use it"
        if change is not None:
            raise UserError(
                f"Trainer.{name} has changed in transformers {transformers.__version__} ({change}), and "
                f"heturun.Trainer relies on it; install a tested version ({tested_range('transformers')}), or use "
                "heturun.fit"
            )


def _change_of(name: str, expected: str) -> str | None:
    """Return how a member differs from its entry in `RELIED_ON`, if it does."""
    if expected == ATTRIBUTE:
        return None
    method = getattr(transformers.Trainer, name, None)
    if method is None:
        return "it is not a method"
    leading_names, passes_on, further_names = expected.partition(ANY_PARAMETERS)
    leading = leading_names.split()
    parameters = list(signature_of(method).parameters.values())[1:]
    names = [parameter.name for parameter in parameters]
    for needed in (*leading, *further_names.split()):
        if needed not in names:
            return f"it has no parameter {needed}"
    if names[: len(leading)] != leading:
        return f"its parameters do not begin with {', '.join(leading)}"
    if passes_on:
        return None
    for parameter in parameters[len(leading) :]:
        is_variadic = parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
        if parameter.default is parameter.empty and not is_variadic:
            return f"it requires the additional argument {parameter.name}"
    return None


def accepting_new_parameters[T: type](adapter: T) -> T:
    """Let the overrides of `adapter` accept optional parameters that a later transformers has added to their methods.

    The overrides cannot use such an argument, so a value other than its default gets a warning.
    """
    for name, expected in RELIED_ON.items():
        stock = getattr(transformers.Trainer, name, None)
        if stock is None or getattr(adapter, name) is stock or ANY_PARAMETERS in expected:
            continue
        signature = signature_of(stock)
        num_known = 1 + len(expected.split())  # 1 for `self`
        if len(signature.parameters) > num_known:
            setattr(adapter, name, _without_new_arguments(getattr(adapter, name), signature, num_known))
    return adapter


def _without_new_arguments(method: Callable[..., Any], stock: inspect.Signature, num_known: int) -> Callable[..., Any]:
    new_parameters = list(stock.parameters.values())[num_known:]

    @wraps(method)
    def call(*positional: Any, **named: Any) -> Any:
        bound = stock.bind(*positional, **named)
        for parameter in new_parameters:
            if bound.arguments.pop(parameter.name, parameter.default) is not parameter.default:
                _warn_of_ignored_argument(method.__name__, parameter.name)
        return method(*bound.args, **bound.kwargs)

    return call


@cache
def _warn_of_ignored_argument(method: str, parameter: str) -> None:
    logger.warning(
        f"warning: heturun ignores the argument {parameter} of Trainer.{method}, which is new in transformers "
        f"{transformers.__version__}; compare a short run with the stock class, or install a tested version "
        f"({tested_range('transformers')})"
    )


def methods_of_training(args: Any) -> list[str]:
    """Return the methods for `check_overrides` that a training with these arguments runs."""
    names = list(IN_EVERY_TRAINING)
    if args.max_grad_norm > 0:
        names.append("_clip_grad_norm")
    if args.save_strategy != "no" and not args.save_only_model:
        names.append("_save_optimizer_and_scheduler")
    if args.load_best_model_at_end:
        names.append("_load_best_model")
    return names


def check_overrides(kind: type, names: Iterable[str]) -> None:
    """Raise `UserError` if a subclass of Trainer overrides one of these methods so that it bypasses the pipeline."""
    subclasses = [base for base in kind.__mro__ if not is_ours(base.__module__) and base is not transformers.Trainer]
    remedy = f"put the change into compute_loss, or {SPLIT_REMEDY}"
    overrides = [(base, name) for name in names for base in subclasses if name in vars(base)]
    for base, name in overrides:
        method = inspect.unwrap(vars(base)[name])
        code = getattr(method, "__code__", None)
        used = {name} if code is None else set(names_in(code))  # a method without code to inspect is accepted
        if not used & {name, _MAY_CALL_INSTEAD.get(name)}:
            how = f"does not call super().{name}"
        elif code is not None and {"backward", "grad"} & set(code.co_names):
            how = "uses the gradients"
        else:
            continue
        raise UserError(f"{base.__name__}.{name} {how}, but the pipeline runs the whole step at once; {remedy}")


def is_overridden(trainer: Any, name: str) -> bool:
    """Whether the program or a framework has replaced a method; the overrides of transformers and TRL are known."""
    owners = [base for base in type(trainer).__mro__ if name in vars(base) and base is not trl_class(trainer)]
    modules = [base.__module__ for base in owners]
    if name in vars(trainer):
        modules.append(str(getattr(vars(trainer)[name], "__module__", None)))
    return not all(is_ours(module) or module.startswith("transformers.") for module in modules)


def check_arguments(args: Any) -> None:
    """Raise `UserError` if `TrainingArguments` ask for something that a pipeline cannot do."""
    refused = [(name, why) for name, why in _NEEDS_OFF.items() if getattr(args, name, None)]
    refused += [(name, why) for name, why in _NEEDS_ON.items() if getattr(args, name, None) is False]
    if is_trainer_program():  # no effect in one process, whose results the program must match
        refused = [(name, why) for name, why in refused if name != "average_tokens_across_devices"]
    problems = [(f"{name}={getattr(args, name)}", why) for name, why in refused]
    if args.accelerator_config.dispatch_batches:
        problems.append(("dispatch_batches=True in accelerator_config", "every pipeline reads its own batches"))
    optim = getattr(args.optim, "value", args.optim)
    if "lomo" in optim or "layerwise" in optim:
        problems.append((f"optim={optim}", "it updates the weights during the backward pass"))
    if args.torch_compile and args.torch_compile_backend != "inductor":
        problems.append((f"torch_compile_backend={args.torch_compile_backend}", _NEEDS_OFF["torch_compile_mode"]))
    if args.mixed_precision not in ("no", "fp16", "bf16"):
        problems.append((f"mixed precision {args.mixed_precision}", "stages compute in fp32, bf16 or fp16"))
    for name, why in _NOT_WITH_REPLAN.items():
        if getattr(args, name, None) and current_attempt(os.environ) is not None:
            problems.append((f"{name}=True with --replan", why))
    if problems:
        what, why = problems[0]
        raise UserError(f"{what:.80} does not work with heturun.Trainer: {why}; remove it")


def check_options(options: Options) -> None:
    """Raise `UserError` if a flag of heturun does not fit the loop of Trainer."""
    synchroniser = options.settings.synchroniser
    if synchroniser not in FOR_TRAINER:
        what = "partial reduce" if synchroniser == "preduce" else synchroniser
        raise UserError(
            f"{selecting_option(synchroniser)}: {what} does not work with heturun.Trainer, whose loop requires all "
            "pipelines to run the same steps; choose all-reduce or --local-sgd, or use heturun.fit"
        )
    without_effect = _FROM_ARGUMENTS.keys() & options.flags.keys()
    if without_effect:
        name = next(iter(without_effect))
        raise UserError(f"{option(name)} has no effect on heturun.Trainer; set the argument {_FROM_ARGUMENTS[name]}")


def check_callbacks(callbacks: Iterable[Any]) -> None:
    """Raise `UserError` if a callback expects to run between the backward pass and the optimiser's step."""
    for callback in callbacks:
        if type(callback).on_pre_optimizer_step is not transformers.TrainerCallback.on_pre_optimizer_step:
            raise UserError(
                f"{type(callback).__name__}.on_pre_optimizer_step would run after the update, since the pipeline runs "
                "the whole step at once; use on_step_begin, on_optimizer_step or optimizer.register_step_pre_hook, or "
                f"{SPLIT_REMEDY}"
            )


def _pipeline_batch_sizes(args: Any, pipelines: int) -> int | tuple[int, ...]:
    size: int = args.per_device_train_batch_size
    if not args.accelerator_config.split_batches:
        return size
    if size < pipelines:
        raise UserError(
            f"split_batches divides per_device_train_batch_size={size} among {pipelines} pipelines; "
            f"some would have no samples, so use at least {pipelines}, or use fewer pipelines"
        )
    if size % pipelines:
        return proportional_shares(size, (1,) * pipelines)
    return size // pipelines


def options_of(args: Any, world: World | None = None) -> Mapping[str, Any]:
    """Return the options of `heturun.Pipeline` that `TrainingArguments` stand for.

    Args:
        world: the job among whose pipelines `split_batches` divides a batch; without it, the batch stays whole.
    """
    pipelines = 1
    if world is not None:
        pipelines = world.num_pipelines
        attempt = current_attempt(os.environ)
        if attempt is not None and attempt.first_pipelines:  # a relaunch divides the first attempt's batches anew
            pipelines = attempt.first_pipelines
    return {
        "batch_size": _pipeline_batch_sizes(args, pipelines),
        "seed": args.seed,
        "amp": None if args.mixed_precision == "no" else args.mixed_precision,
        "clip_grad_norm": args.max_grad_norm if args.max_grad_norm > 0 else 1e30,  # the norm is logged in any case
        "device": "cpu" if args.use_cpu else None,
        "tf32": args.tf32,
        "compile": args.torch_compile,
        "timeout": None if args.ddp_timeout == transformers.TrainingArguments.ddp_timeout else args.ddp_timeout,
    }
