"""The methods of a Trainer's model once it has been cut into stages: forward, generate, save_pretrained and to.

                   all stages make the same call     otherwise
a split model      through the stages                the caller fetches the others' weights, and runs it alone
a whole model      through the stages                each caller runs it alone, as it does a merged model
"""

import operator
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial, update_wrapper
from pathlib import Path
from typing import Any, override

import torch
from accelerate.utils import convert_to_fp32
from torch import Tensor, nn

from pipeline.core import patches
from pipeline.core.log import get_logger, logging_rank
from pipeline.errors import UserError
from pipeline.frontend.generation import CalledAlone, fingerprint
from pipeline.hf_trainer.whole.saving import Saving, named_arguments
from pipeline.hf_trainer.whole.state import ModelState
from pipeline.models.modes import saved_modes
from pipeline.models.tensor_access import tensors_in
from pipeline.stepped.calls import JobCall
from pipeline.stepped.job import SteppedJob
from pipeline.torch_internals import parse_to, tree_map_only
from pipeline.train.plan import AMP
from pipeline.unchanged.script_barriers import before_each_barrier, before_each_group_barrier
from pipeline.unchanged.trainer_program import is_trainer_program

logger = get_logger(__name__)

Method = Callable[..., Any]


class ModelMethods:
    """Replaces a model's methods between the job's calls.

    Args:
        call: returns the context of a call of the job; see `TrainerJob.call`.

    Attributes:
        pipelined_forward: set in an evaluation. Maps (forward, args, kwargs) to the result; None means run in lockstep.
    """

    def __init__(
        self, loop: SteppedJob, state: ModelState, saving: Saving, call: Callable[[], AbstractContextManager[None]]
    ) -> None:
        self._loop = loop
        self._world = loop.world
        self._state = state
        self._saving = saving
        self._call = call
        self.pipelined_forward: Method | None = None
        self._methods = ExitStack()  # restores the model's methods
        self._depth = 0  # how many calls are under way
        self._has_notified = False

    @property
    def _are_needed(self) -> bool:
        is_free = self._loop.is_closed and self._state.is_whole
        return self._loop.is_split and not is_free and not self._depth

    @contextmanager
    def originals(self) -> Iterator[None]:
        """Restore the model's original methods in the body; afterwards they again run through the stages."""
        self._methods.close()
        self._depth += 1
        try:
            with self._state.split_in_callback(), self._state.loss_weights.attached():
                yield
        finally:
            self._depth -= 1
            if self._are_needed:
                methods: dict[str, Method] = {
                    "forward": partial(self._run, "forward"),
                    "generate": partial(self._run, "generate"),
                    "save_pretrained": self._save_pretrained,
                    "to": self._to,
                }
                self._methods.enter_context(_with_methods(self._loop.model, methods))

    def notify(self, text: str) -> None:
        """Log, once, that the model does not run through the stages, which may be much slower."""
        if not self._has_notified:
            self._has_notified = True
            logger.info(text)

    # --- precision

    def evaluating(self) -> AbstractContextManager[None]:
        """Return the context of an evaluation, in which a model on one stage also runs in the precision of training."""
        if self._loop.is_split:
            return nullcontext()
        return self.in_training_precision(self._loop.model)

    def in_training_precision(self, model: nn.Module) -> AbstractContextManager[None]:
        """Return a context in which a model's forward runs under the job's autocast."""

        def forward(original: Method, /, *args: Any, **kwargs: Any) -> Any:
            with self._autocast():
                return self._in_float32(original(*args, **kwargs))

        return _with_methods(model, {"forward": forward})

    def _autocast(self) -> AbstractContextManager[Any]:
        dtype = AMP[self._loop.settings.amp]
        return torch.autocast(self._world.device.type, dtype=dtype, enabled=dtype is not None)

    def _in_float32(self, result: Any) -> Any:
        return convert_to_fp32(result) if AMP[self._loop.settings.amp] else result

    # --- forward and generate

    def _run(self, name: str, method: Method, /, *args: Any, **kwargs: Any) -> Any:
        if not self._are_needed:  # a wrapper of the script's has kept this replacement
            return method(*args, **kwargs)
        with self.originals(), self._autocast():
            if self._state.is_whole:
                result = self._run_whole(name, method, args, kwargs)
            else:
                result = self._run_split(name, method, args, kwargs)
        return self._in_float32(result) if name == "forward" else result

    def _run_split(self, name: str, method: Method, args: Any, kwargs: Any) -> Any:
        try:
            return self._through_stages(name, method, args, kwargs)
        except CalledAlone as error:
            refusal = error
        with self._state.whole_for_lone_call(refusal), _as_in_the_stages(self._loop.model):
            self.notify(f"rank {self._world.rank} calls the model by itself, so it fetches the other stages' weights")
            return self._alone(method, args, kwargs)

    def _run_whole(self, name: str, method: Method, args: Any, kwargs: Any) -> Any:
        model = self._loop.model
        state = self._state
        if self._saving.is_writing:  # a model card may show results
            return self._alone(method, args, kwargs)
        may_train = name == "forward" and (torch.is_grad_enabled() or model.training)
        if may_train and is_trainer_program():
            self.notify(f"rank {self._world.rank} runs the whole model, since the stages run it only for inference")
            return self._alone(method, args, kwargs)
        if not state.is_as_cut:
            self.notify(f"rank {self._world.rank} runs the whole model, whose parameters no longer match the stages")
            return self._alone(method, args, kwargs)
        if not state.all_stages_call(f"{name} {fingerprint(model, args, kwargs)}"):
            self.notify(
                f"rank {self._world.rank} runs the whole model, since not all stages make this call with the same "
                "arguments and weights"
            )
            with _as_in_the_stages(model):
                return self._alone(method, args, kwargs)
        state.split()
        try:
            return self._through_stages(name, method, args, kwargs)
        finally:
            state.undo_split()

    def _through_stages(self, name: str, method: Method, args: Any, kwargs: Any) -> Any:
        generation = self._loop.generation
        if name == "forward" and self.pipelined_forward is not None:
            generation.meet(args, kwargs, self._join_export)
            result = self.pipelined_forward(method, args, kwargs)
            if result is not None:
                return result
        if name == "forward":
            return generation(args, kwargs, join_export=self._join_export, method=method)
        with self._call():
            pass  # refuses a job that has ended, and follows the script's changes to the weights
        with logging_rank(self._world.rank):  # outside `_call`, since sampling must advance the random generators
            return generation(args, kwargs, join_export=self._join_export)

    def _join_export(self) -> None:
        with self._call():
            self._loop.join_export()

    def _alone(self, method: Method, args: Any, kwargs: Any) -> Any:
        """Call a method of the whole model on that model's device, and return the result on the inputs' device."""
        device = next(self._loop.model.parameters()).device
        inputs = tensors_in((args, kwargs))
        if all(tensor.device == device for tensor in inputs):
            return method(*args, **kwargs)
        args, kwargs = tree_map_only(Tensor, lambda tensor: tensor.to(device), (args, kwargs))
        return tree_map_only(Tensor, lambda tensor: tensor.to(inputs[0].device), method(*args, **kwargs))

    def _to(self, move: Method, /, *args: Any, **kwargs: Any) -> Any:
        """Leave a split model unchanged if it is moved to its own device, as an evaluator does before each use."""
        device, dtype, _, memory_format = parse_to(*args, **kwargs)
        own = self._world.device
        is_there = device is not None and device.type == own.type and device.index in (None, own.index)
        if is_there and dtype is None and memory_format is None and not self._state.is_whole:
            return self._loop.model
        return move(*args, **kwargs)

    # --- saving

    def _save_pretrained(self, save: Method, /, *args: Any, **kwargs: Any) -> None:
        options = named_arguments(save, args, kwargs)
        directory = options.pop("save_directory")
        options.pop("is_main_process", None)
        given = [name for name, value in options.items() if value is not None and name != "safe_serialization"]
        if not self._state.is_whole:
            refused = [name for name in given if not self._export_honours(name, options[name])]
            if refused:
                raise UserError(
                    f"save_pretrained does not support {refused[0]}= for a model that is split into stages; "
                    "remove that argument"
                )
            with self._call():
                self._loop.export(directory, processing_class=False)
            self._saving.has_saved = True
        elif given or options.get("safe_serialization") is False:
            self._saving.save_pretrained(self._loop.model, save, *args, **kwargs)
        else:  # the same files as while it is split
            self._saving.export(self._loop.model, Path(directory))

    def _export_honours(self, option: str, value: Any) -> bool:
        """Whether an export loads just like the files that `save_pretrained` writes with this option."""
        if option == "selected_adapters":
            return set(value) == set(getattr(self._loop.model, "peft_config", ()))
        return option == "max_shard_size"

    # --- the script's barriers

    @contextmanager
    def serving_at_barriers(self) -> Iterator[None]:
        """Prevent a deadlock between a rank at a barrier and a rank that needs it for a lone call of the model."""
        # In an elastic job the group is one pipeline's, and a pipeline of one stage has none.
        all_have_a_group = not self._loop.peers.is_elastic or min(self._world.placement.depths) > 1
        at_torch_barriers = before_each_group_barrier(self._before_barrier) if all_have_a_group else nullcontext()
        with at_torch_barriers, before_each_barrier(self._before_barrier):
            yield

    def _before_barrier(self) -> None:
        if self._depth or not self._loop.is_running:
            return
        if self._state.is_whole:
            self._state.wait_at_barrier()
        else:
            with self._call():
                self._loop.agree(JobCall.BARRIER)


@contextmanager
def _as_in_the_stages(model: nn.Module) -> Iterator[None]:
    """Run the body in evaluation mode and without gradients, so that a result does not depend on which ranks call."""
    restore_modes = saved_modes(model)
    model.eval()
    try:
        with torch.no_grad():
            yield
    finally:
        restore_modes()


@contextmanager
def _with_methods(model: nn.Module, methods: Mapping[str, Method]) -> Iterator[None]:
    """Replace each of these methods that the model has; a replacement gets the original as its first argument.

    A method that the script assigns meanwhile stays, such as the forward that TRL's next trainer gives the model.
    """
    replacements = {}
    for name, method in methods.items():
        if hasattr(model, name):
            replacements[name] = _Replacement(method, getattr(model, name))
    assigned = {}
    try:
        with patches.MODEL_METHODS.applied(model, **replacements):
            try:
                yield
            finally:
                for name, replacement in replacements.items():
                    if vars(model).setdefault(name, replacement) is not replacement:
                        assigned[name] = vars(model)[name]
    finally:
        patches.MODEL_METHODS.set(model, **assigned)


class _Replacement:
    """A method's replacement, which a copy or a pickle of the model does not get."""

    def __init__(self, function: Method, original: Method) -> None:
        update_wrapper(self, original)
        self._function = function
        self._original = original

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return self._function(self._original, *args, **kwargs)

    @override
    def __reduce__(self) -> tuple[Any, ...]:
        return operator.getitem, ([self._original], 0)  # unpickles as the original method, even without heturun
