"""The patches that find a program's model, and hand its calls and backwards to the stages."""

import gc
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial, wraps
from importlib import import_module
from typing import Any, NoReturn
from weakref import WeakKeyDictionary, WeakSet

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.checkpoint import CheckpointFunction, checkpoint, set_checkpoint_early_stop

from pipeline.core import patches
from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.models.global_rng import kept_generators
from pipeline.models.nested import Node
from pipeline.models.python_state import Reachable
from pipeline.models.replay.intercept import checkpoint_region
from pipeline.models.replay.trial import Conditions
from pipeline.models.tensor_access import tensors_in
from pipeline.split import updates
from pipeline.split.adapters import find_outside_weights, outside_state
from pipeline.split.choice import (
    describe_memory,
    file_that_differentiates,
    live_modules,
    outermost_models,
    possible_models,
    size_of,
)
from pipeline.split.deferral import Watched
from pipeline.split.driver import Driver, export_refusal, why_not_shared
from pipeline.split.forward import Call
from pipeline.split.interrupts import signals_postponed
from pipeline.split.lines import Line
from pipeline.split.link import Link
from pipeline.split.modes import Modes
from pipeline.split.muting import Outputs
from pipeline.split.operations import DATA
from pipeline.split.padding import zeroing_padding
from pipeline.split.receiver import OwnModel, Receiver
from pipeline.split.refusal import as_refusal, first_refusal, raise_failure, reason_of, refusal
from pipeline.split.remote import Remote, remote_class
from pipeline.split.server import Server
from pipeline.split.startup import Peers, Startup, StaysWhole
from pipeline.torch_internals import tree_map_only
from pipeline.unchanged.mapped_loading import moves

logger = get_logger(__name__)

_OWN_OPTIMIZERS = {
    "fastai": "in fastai, pass opt_func=partial(OptimWrapper, opt=torch.optim.AdamW) to the Learner",
    "keras": "Keras's fit supports only Keras optimisers, and so cannot run under --split",
}

Leave = Callable[[Link], NoReturn]  # ends a serving stage's run


def receive_and_serve(line: Line, peers: Peers, leave: Leave) -> Node:
    """Be a serving stage that gets its model from the program. It returns only if the start must be repeated."""
    receiver = Receiver(line)
    with _checkpoints_without_reentry(), _adapted_modules():
        typed_answers = receiver.listen()
        if typed_answers is not None:
            return typed_answers
        link = peers.connect()
        link.device = receiver.device
        Server(link, receiver).serve()
        leave(link)


class Program:
    """One run of a program: on the last stage, or on a serving stage that repeats the program's start.

    Args:
        partition: as in --partition.

    Attributes:
        model: the first model that was cut.
        drivers: one for each model that is cut.
        has_run_whole: whether a call ran before the cut, because it could not serve as the cut's example.
    """

    def __init__(self, peers: Peers, leave: Leave, partition: str | None) -> None:
        self._peers = peers
        self._leave = leave
        self._partition = partition
        self._patches = ExitStack()
        self._optimizers = WeakSet[Optimizer]()
        self._possible = WeakSet[nn.Module]()  # candidates for the model; they hold the trained weights
        self._further = WeakSet[nn.Module]()  # other models; cut if they are larger, and gradients pass through them
        self._entries: set[tuple[type, str]] = set()
        self._startup: Startup | None = None
        self._adapters = WeakKeyDictionary[nn.Module, set[int]]()
        self._memory_line = ""
        self._place_state = updates.StatePlacer()
        self._has_optimizer = False
        self._has_stepped = False
        self._is_in_trial = False
        self._runs_whole = False
        self.has_run_whole = False
        self.model: nn.Module | None = None
        self.drivers: list[Driver] = []

    @contextmanager
    def patched(self) -> Iterator[None]:
        """Context in which the program runs; at its end the serving stages end too."""
        with self._patches as stack:
            initialise = Optimizer.__init__
            engine = patches.SPLIT_BACKWARD.original(torch.autograd, "_engine_run_backward")

            @wraps(initialise)
            def initialise_and_look(optimizer: Optimizer, *args: Any, **kwargs: Any) -> None:
                initialise(optimizer, *args, **kwargs)
                self._adapt_optimizer(type(optimizer))
                self._look_for_model(optimizer)

            stack.enter_context(patches.SPLIT_MODEL.applied(Optimizer, __init__=initialise_and_look))
            backward = partial(self._backward, engine)
            stack.enter_context(patches.SPLIT_BACKWARD.applied(torch.autograd, _engine_run_backward=backward))
            stack.enter_context(_adapted_modules())
            try:
                yield
            finally:
                if self._startup is not None:
                    self._startup.close()

    def explain(self, error: BaseException) -> None:
        """If a refusal has caused the error that ends the program, raise that refusal."""
        if isinstance(error, UserError | SystemExit | KeyboardInterrupt):
            return
        if self.drivers:
            Remote.operations.servers.check_forks()
            source = Remote.operations.array_source
            if source and isinstance(error, ValueError) and "read-only" in str(error):
                refusal(f"the program writes to the NumPy array of {source}; write to the tensor, or copy the array")
        if (cause := first_refusal()) is not None:  # a library may have wrapped it
            raise cause from None

    def finish(self) -> None:
        """Raise what has gone wrong unnoticed, after the program has ended."""
        servers = None if self._startup is None else self._startup.servers
        if servers is not None:
            for stage in servers.stages:
                servers.ask(stage, "report")
        raise_failure()

    # --- finding the model

    def _look_for_model(self, optimizer: Optimizer) -> None:
        if self.model is not None:
            weights = [weight for group in optimizer.param_groups for weight in group["params"]]
            if self.drivers and len(weights) > 1 and not any(isinstance(weight, Remote) for weight in weights):
                self._report_memory()  # a new model, for example for the next fold
            return
        self._has_optimizer = True
        self._optimizers.add(optimizer)
        self._adapters.clear()
        groups = [group for known in self._optimizers for group in known.param_groups]
        trained = [weight for group in groups for weight in group["params"]]
        modules = live_modules()
        possible = possible_models(modules, trained)
        if not possible and gc.get_freeze_count():  # `gc.freeze` hides the objects that existed when it was called
            gc.unfreeze()
            modules = live_modules()
            gc.freeze()
            possible = possible_models(modules, trained)
        least_size = min(map(size_of, possible), default=0)
        others = [*possible, *outermost_models(modules, possible)]
        self._possible = WeakSet(possible)
        self._further = WeakSet(module for module in others if size_of(module) > least_size)
        moves.await_split(self._possible | self._further)
        for module in self._possible | self._further:
            self._take_over(type(module), "forward")
            if "forward" in vars(module):  # may wrap the class's unpatched forward, as Accelerate's does
                self._take_over(type(module), "__call__")

    def _take_over(self, kind: type, method: str) -> None:
        if (kind, method) in self._entries:
            return
        self._entries.add((kind, method))
        original = getattr(kind, method)

        @wraps(original)
        def enter(module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
            call = [list(args), kwargs, method]
            if module in self._possible and not torch.is_grad_enabled() and (reason := why_not_shared(call)):
                with self._running_whole(module, reason):
                    return original(module, *args, **kwargs)
            if type(module) is kind and (driver := self._driver_for(module, call)) is not None:
                return driver.call(call)
            return original(module, *args, **kwargs)

        self._patches.enter_context(patches.SPLIT_MODEL.applied(kind, **{method: enter}))

    @contextmanager
    def _running_whole(self, model: nn.Module, reason: str) -> Iterator[None]:
        """Context in which no call cuts a model."""
        if not self.has_run_whole:
            logger.info(
                f"--split: a call of {type(model).__name__} runs in the script's process before the model is split, "
                f"because {reason}"
            )
        self.has_run_whole = True
        before = self._runs_whole
        self._runs_whole = True
        try:
            yield
        finally:
            self._runs_whole = before

    def _driver_for(self, module: nn.Module, call: Call) -> Driver | None:
        """Return the driver of a call, after cutting its module if that is due; None if the call runs unchanged."""
        if self._is_in_trial or self._runs_whole or any(driver.is_in_forward for driver in self.drivers):
            return None
        if module in self._possible or (module in self._further and self._may_be_cut(module, call)):
            self._cut(module, call)
        return next((driver for driver in self.drivers if driver.division.model is module), None)

    def _may_be_cut(self, module: nn.Module, call: Call) -> bool:
        """Whether gradients may pass through this call of a further model, and no other model comes before it."""
        if not torch.is_grad_enabled() and not self._possible:  # else the call would cut one of its adapters
            return False
        if checkpoint_region() is not None or any(isinstance(tensor, Remote) for tensor in tensors_in(call)):
            return False
        adapters = self._adapters_of(module)
        if not (adapters or (torch.is_grad_enabled() and _needs_gradients(module, call))):
            return False
        if self.model is not None:
            return True
        size = size_of(module)
        if any(size_of(other) >= size or adapters.isdisjoint(map(id, other.parameters())) for other in self._possible):
            return False
        return not any(size_of(other) > size and self._adapters_of(other) for other in self._further)

    def _adapters_of(self, module: nn.Module) -> set[int]:
        """Return the ids of the trained weights outside a module that its code can reach."""
        if module not in self._adapters:
            self._adapters[module] = {key for key, tensor in outside_state(module).items() if tensor.requires_grad}
        return self._adapters[module]

    def _cut(self, model: nn.Module, call: Call) -> None:
        self._settle()
        for driver in self.drivers:
            driver.update_stages()
        is_first = self.model is None
        device = moves.take_for_split(model)
        modes = Modes.current(device)
        self._further.discard(model)
        # A signal handler that saved during a trial would find placeholders in place of the weights.
        with signals_postponed():
            self._is_in_trial = True
            try:
                with modes.for_trials().applied(device), kept_generators(device):
                    self._start(model, call, modes, device)
            except (StaysWhole, UserError) as error:
                if is_first and isinstance(error, UserError):
                    raise as_refusal(error) from None
                logger.info(
                    f"--split: {type(model).__name__} is not split and stays on the last device, because "
                    f"{reason_of(error)}"
                )
                moves.keep_whole(model, device)
                return
            finally:
                self._is_in_trial = False
            if is_first:
                self._guard_tensors()
                moves.settle_for_split(live_modules(), list(self._further))  # now also the model's wrappers
            else:
                for driver in self.drivers:
                    driver.stop_deferring()
        self._report_memory()

    def _start(self, model: nn.Module, call: Call, modes: Modes, device: torch.device) -> None:
        for _, module in Reachable(model).modules.values():  # such as adapters, which no trial may move
            if model not in module.modules():
                moves.keep_whole(module)
        outputs = Outputs(keeps_warnings=True)
        with outputs.silenced():
            outside = find_outside_weights(model, call, Conditions(device, modes.autocast_dtype))
        if not (outside or model in self._possible or _needs_gradients(model, call)):
            raise StaysWhole("no gradient passes through it")
        if self._startup is not None:
            if device != self._startup.device:
                raise StaysWhole(f"it is on {device}")
            if (file := file_that_differentiates()) is not None:
                raise StaysWhole(f"{file} uses autograd.grad or create_graph, which cannot pass through stages")
            self._startup.cut_further(model, call, modes, outside)
            self._keep_larger_than(model)
            return
        self.model = model
        self._possible.clear()
        self._patches.enter_context(_checkpoints_without_reentry())
        if not self._peers.is_program:
            link = self._peers.connect()
            link.device = device
            Server(link, OwnModel(model, call, device)).serve()
            self._leave(link)
        self._keep_larger_than(model)
        self._startup = Startup(self._peers, device, self._partition, outputs)
        self.drivers = self._startup.drivers
        self._startup.cut_first(model, call, modes, outside)

    def _keep_larger_than(self, model: nn.Module) -> None:
        """Let only larger models wait for a cut. All others move to their devices, whose free memory then counts."""
        size = size_of(model)
        for other in list(self._further):
            if self._partition is not None or size_of(other) <= size or model in other.modules():
                self._further.discard(other)
        moves.await_split(self._further)
        moves.settle_for_split(live_modules(), [model, *self._further])

    def _report_memory(self) -> None:
        assert self._startup is not None
        line = describe_memory([driver.division for driver in self.drivers], self._startup.device)
        if line != self._memory_line:
            self._memory_line = line
            logger.info(line)

    def _settle(self, read: Any = None) -> None:
        for driver in self.drivers:
            driver.settle(read)

    def _guard_tensors(self) -> None:
        """Patch the torch functions that must be aware of remote tensors."""
        Remote.operations.servers.settle = self._settle
        Watched.settle = self._settle
        self._patches.enter_context(register_optimizer_step_pre_hook(self._before_step))
        clipping = import_module("torch.nn.utils.clip_grad")
        for name, function in (
            ("_get_total_norm", updates.total_norm),
            ("_clip_grads_with_norm_", updates.clip_with_norm),
        ):
            in_parts = partial(function, patches.STAGE_UPDATES.original(clipping, name))
            self._patches.enter_context(patches.STAGE_UPDATES.applied(clipping, **{name: in_parts}))
        self._patches.enter_context(patches.INTACT_CHECKPOINTS.applied(torch, save=_unless_failed(torch.save)))
        self._patches.enter_context(patches.REMOTE_TENSORS.applied(Tensor, data=_Data()))
        for name in ("register_hook", "retain_grad"):
            checked = _checked_hooking(patches.ACTIVATION_HOOKS.original(Tensor, name), self.drivers)
            self._patches.enter_context(patches.ACTIVATION_HOOKS.applied(Tensor, **{name: checked}))
        for name in ("torch.optim.optimizer", "torch.utils._foreach_utils"):  # torch then takes the same kernels
            module = import_module(name)
            kinds = [*module._foreach_supported_types, Remote, remote_class(nn.Parameter)]
            self._patches.enter_context(patches.REMOTE_TENSORS.applied(module, _foreach_supported_types=kinds))
        scripting = import_module("torch.jit._recursive")
        script = partial(_script_if_whole, scripting.create_script_module)
        self._patches.enter_context(patches.REMOTE_TENSORS.applied(scripting, create_script_module=script))

    # --- the rest

    def _backward(self, engine: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if self._is_in_trial:
            return engine(*args, **kwargs)
        for driver in reversed(self.drivers):
            engine = partial(driver.backward, engine)
        raise_failure()
        if not self._has_optimizer:
            hints = "".join(f" ({hint})" for library, hint in _OWN_OPTIMIZERS.items() if library in sys.modules)
            raise refusal(
                "the program runs a backward pass, but has created no torch.optim.Optimizer, which heturun needs to "
                f"find the model; create one before the model's first call{hints}"
            )
        if self.model is None:
            raise refusal(
                "the program runs a backward pass, but has not called any module whose parameters a torch.optim "
                "optimiser trains; wrap the model in a single nn.Module, and call that module"
            )
        return engine(*args, **kwargs)

    def _before_step(self, optimizer: Optimizer, *_: Any) -> None:
        if self._further and not self._has_stepped:  # stop waiting to cut models that no gradient has passed through
            moves.settle_for_split(live_modules(), ())
        self._has_stepped = True
        self._settle()  # another thread may be completing the backward
        self._place_state(optimizer)

    def _adapt_optimizer(self, kind: Any) -> None:
        """Patch an optimiser's class at its first instance, before a scheduler takes its `step`."""
        if (kind, "step") in self._entries:
            return
        self._entries.add((kind, "step"))
        if updates.library_of(kind) is not None:
            self._patches.enter_context(patches.STAGE_UPDATES.applied(kind, step=updates.stepping_on_stages(kind.step)))
        if hasattr(kind, "get_state_buffer") and kind.get_state_buffer.__module__.startswith("bitsandbytes."):
            allocate = updates.unpaged(kind.get_state_buffer)
            self._patches.enter_context(patches.STAGE_UPDATES.applied(kind, get_state_buffer=allocate))

    def without_cache(self, generate: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap transformers' `generate`, whose cache the stages cannot share."""

        @wraps(generate)
        def generate_without_cache(model: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
            is_encoder_decoder = getattr(getattr(model, "config", None), "is_encoder_decoder", False)
            if is_encoder_decoder and model in self._possible and self._partition is None:
                with self._running_whole(model, "generate calls the encoder and the decoder separately"):
                    return generate(model, *args, **kwargs)
            cut_models = {id(driver.division.model) for driver in self.drivers}
            if any(id(part) in cut_models or part in self._possible for part in model.modules()):
                kwargs["use_cache"] = False
            return generate(model, *args, **kwargs)

        return generate_without_cache


class _Data:
    """`Tensor.data`, whose assignment torch's dispatcher does not see."""

    __name__ = "data"

    def __get__(self, tensor: Tensor | None, owner: type | None = None) -> Any:
        if tensor is None:
            return self
        data = DATA.__get__(tensor)
        if id(tensor) in Remote.operations.watched_tensors:
            Remote.operations.data_aliases[data] = None
            Remote.operations.data_uses[id(tensor)] += 1
        return data

    def __set__(self, tensor: Tensor, value: Tensor) -> None:
        if id(tensor) in Remote.operations.watched_tensors:
            Remote.operations.data_uses[id(tensor)] += 1
        if isinstance(tensor, Remote) or isinstance(value, Remote):
            Remote.operations.assign(tensor, value)
        else:
            DATA.__set__(tensor, value)


def _checked_hooking(method: Callable[..., Any], drivers: list[Driver]) -> Callable[..., Any]:
    @wraps(method)
    def checked(tensor: Tensor, /, *args: Any, **kwargs: Any) -> Any:
        for driver in drivers:
            driver.before_hook(method.__name__, tensor)
        return method(tensor, *args, **kwargs)

    return checked


def _needs_gradients(module: nn.Module, call: Call) -> bool:
    return any(tensor.requires_grad for tensor in (*tensors_in(call), *module.parameters()))


def _unless_failed(save: Callable[..., None]) -> Callable[..., None]:
    @wraps(save)
    def checked(*args: Any, **kwargs: Any) -> None:
        raise_failure()
        servers = Remote.operations.servers
        if servers.is_in_fork() and any(isinstance(tensor, Remote) for tensor in tensors_in((args, kwargs))):
            servers.check_reachable()  # before the file is emptied
        save(*args, **kwargs)

    return checked


@contextmanager
def _adapted_modules() -> Iterator[None]:
    """Context in which torch's own containers compute in stages what they would in one process."""
    with patches.ONE_DEVICE.applied(nn.DataParallel, forward=_forward_on_one_device), zeroing_padding():
        yield


def _checkpoints_without_reentry() -> AbstractContextManager[None]:
    apply = partial(_without_reentry, CheckpointFunction.apply)
    return patches.NO_REENTRY.applied(CheckpointFunction, apply=staticmethod(apply))


def _script_if_whole(script: Callable[..., Any], module: nn.Module, *args: Any, **kwargs: Any) -> Any:
    if any(isinstance(tensor, Remote) for tensor in (*module.parameters(), *module.buffers())):
        raise export_refusal()
    return script(module, *args, **kwargs)


def _without_reentry(apply: Callable[..., Any], function: Callable[..., Any], keeps_rng: bool, *args: Any) -> Any:
    """Run a reentrant checkpoint as a non-reentrant one, which gives the same gradients and allows a cut after it."""
    if not any(isinstance(argument, Tensor) and argument.requires_grad for argument in args):
        return apply(function, keeps_rng, *args)  # no gradient reaches its weights
    with set_checkpoint_early_stop(False):
        return checkpoint(function, *args, use_reentrant=False, preserve_rng_state=keeps_rng)


def _forward_on_one_device(parallel: nn.DataParallel[Any], /, *args: Any, **kwargs: Any) -> Any:
    """`DataParallel.forward` for one GPU, without its check that the whole model is there."""
    if parallel.device_ids:
        args, kwargs = tree_map_only(Tensor, lambda tensor: tensor.to(parallel.src_device_obj), (args, kwargs))
    return parallel.module(*args, **kwargs)
