"""The patches that find a program's model, and hand its calls and backwards to the stages."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial, wraps
from importlib import import_module
from typing import Any, NoReturn
from weakref import WeakKeyDictionary, WeakSet

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils._pytree import tree_map_only
from torch.utils.checkpoint import CheckpointFunction, checkpoint, set_checkpoint_early_stop

from pipeline.api.mapped_loading import moves
from pipeline.core import patches
from pipeline.split.division import live_objects
from pipeline.split.driver import Driver, export_refusal
from pipeline.split.forward import Call
from pipeline.split.link import Link
from pipeline.split.operations import DATA
from pipeline.split.refusal import raise_failure, refusal
from pipeline.split.remote import Remote, remote_class, stage_of
from pipeline.split.server import Server
from pipeline.split.servers import Servers
from pipeline.split.startup import start

LEAST_SHARE = 1 / 3  # of the trained weights, in a module that may be the model


def possible_models(modules: Collection[nn.Module], trained: Collection[Tensor]) -> list[nn.Module]:
    """Return the modules that are split if the program calls one of them: the first that it does."""
    sizes = {id(weight): weight.numel() for weight in trained if weight.requires_grad and not is_lazy(weight)}
    models = []
    for module in modules:
        share = sum(sizes.get(id(weight), 0) for weight in module.parameters()) / max(1, sum(sizes.values()))
        layers = sum(1 for part in module.modules() if part._parameters)
        if share >= LEAST_SHARE and layers > 1 and _has_forward(module) and not _is_wrapper(module):
            models.append(module)
    return models


def _has_forward(module: nn.Module) -> bool:
    return type(module).forward is not nn.Module.forward


def _is_wrapper(module: nn.Module) -> bool:
    """Whether a module only passes calls on. It may do so twice, and the program may also call what it wraps."""
    if isinstance(module, nn.DataParallel) or "_orig_mod" in module._modules:  # the latter is torch.compile's
        return True
    if type(module).__name__.endswith("Loss"):
        return True
    children = [child for child in module.children() if next(child.parameters(), None) is not None]
    if len(children) != 1 or any(weight is not None for weight in module._parameters.values()):
        return False
    child = children[0]
    is_container = type(child).__module__.startswith("torch.nn.modules.")  # the forward may loop over its members
    return _has_forward(child) and not is_container


class Program:
    """One run of a program, on one stage.

    Args:
        connect: returns the link to the other stages; it is called at the model's first call.
        leave: ends a serving stage's run, without returning to the program.
        partition: as in --partition.
    """

    def __init__(self, connect: Callable[[], Link], leave: Callable[[Link], NoReturn], partition: str | None) -> None:
        self._connect = connect
        self._leave = leave
        self._partition = partition
        self._patches = ExitStack()
        self._optimizers = WeakSet[Optimizer]()
        self._possible = WeakSet[nn.Module]()
        self._entries: set[tuple[type, str]] = set()
        self._placed_states = WeakKeyDictionary[Optimizer, Any]()
        self.model: nn.Module | None = None
        self._servers: Servers | None = None
        self._driver: Driver | None = None

    @contextmanager
    def patched(self) -> Iterator[None]:
        """Context in which the program runs; at its end the serving stages end too."""
        with self._patches as stack:
            initialise = Optimizer.__init__
            engine = patches.SPLIT_BACKWARD.original(torch.autograd, "_engine_run_backward")

            @wraps(initialise)
            def initialise_and_look(optimizer: Optimizer, *args: Any, **kwargs: Any) -> None:
                initialise(optimizer, *args, **kwargs)
                self._look_for_model(optimizer)

            stack.enter_context(patches.SPLIT_MODEL.applied(Optimizer, __init__=initialise_and_look))
            backward = partial(self._backward, engine)
            stack.enter_context(patches.SPLIT_BACKWARD.applied(torch.autograd, _engine_run_backward=backward))
            stack.enter_context(patches.ONE_DEVICE.applied(nn.DataParallel, forward=_forward_on_one_device))
            stack.enter_context(register_optimizer_step_pre_hook(self._place_state))
            try:
                yield
            finally:
                if self._servers is not None:
                    self._servers.end()

    def finish(self) -> None:
        """Raise what has gone wrong unnoticed, after the program has ended."""
        if self._servers is not None:
            for stage in self._servers.stages:
                self._servers.ask(stage, "report")
        raise_failure()

    # --- finding the model

    def _look_for_model(self, optimizer: Optimizer) -> None:
        if self.model is not None:
            return
        self._optimizers.add(optimizer)
        groups = [group for known in self._optimizers for group in known.param_groups]
        modules = [module for module in live_objects(nn.Module) if "_modules" in vars(module)]
        self._possible = WeakSet(possible_models(modules, [weight for group in groups for weight in group["params"]]))
        moves.await_split(self._possible)
        for module in self._possible:
            self._take_over(type(module), "forward")
            if "forward" in vars(module):  # it may hold the class's forward from before, as Accelerate's does
                self._take_over(type(module), "__call__")

    def _take_over(self, kind: type, method: str) -> None:
        if (kind, method) in self._entries:
            return
        self._entries.add((kind, method))
        original = getattr(kind, method)

        @wraps(original)
        def enter(module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
            if type(module) is kind and self._is_for_stages(module):
                return self._call(module, [list(args), kwargs, method])
            return original(module, *args, **kwargs)

        self._patches.enter_context(patches.SPLIT_MODEL.applied(kind, **{method: enter}))

    def _is_for_stages(self, module: nn.Module) -> bool:
        if self.model is None:
            return module in self._possible
        return module is self.model and self._driver is not None and not self._driver.is_in_forward

    def _call(self, model: nn.Module, call: Call) -> Any:
        if self._driver is None:
            self._split(model, call)
        assert self._driver is not None
        return self._driver.call(call)

    def _split(self, model: nn.Module, call: Call) -> None:
        self.model = model
        reentrant = partial(_without_reentry, CheckpointFunction.apply)
        self._patches.enter_context(patches.NO_REENTRY.applied(CheckpointFunction, apply=staticmethod(reentrant)))
        link = self._connect()
        link.device = moves.take_for_split(model)
        if link.stage != link.last:
            Server(link, model, call).serve()
            self._leave(link)
        self._servers = Servers(link)
        self._driver = start(self._servers, model, call, self._partition)
        self._patches.enter_context(patches.REMOTE_TENSORS.applied(Tensor, data=_Data()))
        for name in ("register_hook", "retain_grad"):
            checked = _checked_hooking(patches.ACTIVATION_HOOKS.original(Tensor, name), self._driver)
            self._patches.enter_context(patches.ACTIVATION_HOOKS.applied(Tensor, **{name: checked}))
        for name in ("torch.optim.optimizer", "torch.utils._foreach_utils"):  # torch then takes the same kernels
            module = import_module(name)
            kinds = [*module._foreach_supported_types, Remote, remote_class(nn.Parameter)]
            self._patches.enter_context(patches.REMOTE_TENSORS.applied(module, _foreach_supported_types=kinds))
        scripting = import_module("torch.jit._recursive")
        script = partial(_script_if_whole, scripting.create_script_module)
        self._patches.enter_context(patches.REMOTE_TENSORS.applied(scripting, create_script_module=script))
        moves.settle_models(model, live_objects(nn.Module))

    # --- the rest

    def _backward(self, engine: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if self._driver is not None:
            return self._driver.backward(engine, *args, **kwargs)
        raise_failure()
        if self.model is None:
            raise refusal(
                "the program runs a backward, but has called no module that has a third of the weights which its "
                "torch.optim optimisers train; put the model into one nn.Module, and call that"
            )
        return engine(*args, **kwargs)

    def _place_state(self, optimizer: Optimizer, *_: Any) -> None:
        """Move the state that an optimiser has loaded to the stages and devices of its weights."""
        if self._driver is None or self._placed_states.get(optimizer) is optimizer.state:
            return
        self._placed_states[optimizer] = optimizer.state
        for group in optimizer.param_groups:
            for weight in group["params"]:
                stage = stage_of(weight)
                state = optimizer.state.get(weight, {})
                for key, value in state.items():
                    if type(value) is not Tensor:
                        continue
                    is_per_value = key != "step" and (value.dim() > 0 or weight.dim() == 0)
                    if is_per_value and stage is not None:
                        state[key] = Remote.operations.upload(value, stage)
                    elif is_per_value or group.get("fused") or group.get("capturable"):
                        state[key] = value.to(weight.device)

    def without_cache(self, generate: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap transformers' `generate`, whose cache the stages cannot share."""

        @wraps(generate)
        def generate_without_cache(model: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
            if any(part is self.model or part in self._possible for part in model.modules()):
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
        return data

    def __set__(self, tensor: Tensor, value: Tensor) -> None:
        if isinstance(tensor, Remote) or isinstance(value, Remote):
            Remote.operations.assign(tensor, value)
        else:
            DATA.__set__(tensor, value)


def _checked_hooking(method: Callable[..., Any], driver: Driver) -> Callable[..., Any]:
    @wraps(method)
    def checked(tensor: Tensor, /, *args: Any, **kwargs: Any) -> Any:
        driver.before_hook(method.__name__, tensor)
        return method(tensor, *args, **kwargs)

    return checked


def _script_if_whole(script: Callable[..., Any], module: nn.Module, *args: Any, **kwargs: Any) -> Any:
    if any(isinstance(tensor, Remote) for tensor in (*module.parameters(), *module.buffers())):
        raise export_refusal()
    return script(module, *args, **kwargs)


def _without_reentry(apply: Callable[..., Any], function: Callable[..., Any], keeps_rng: bool, *args: Any) -> Any:
    """A reentrant checkpoint as one that is not, which gives the same gradients and can be cut after."""
    if not any(isinstance(argument, Tensor) and argument.requires_grad for argument in args):
        return apply(function, keeps_rng, *args)  # no gradient reaches its weights
    with set_checkpoint_early_stop(False):
        return checkpoint(function, *args, use_reentrant=False, preserve_rng_state=keeps_rng)


def _forward_on_one_device(parallel: nn.DataParallel[Any], /, *args: Any, **kwargs: Any) -> Any:
    """`DataParallel.forward` for one GPU, without its check that the whole model is there."""
    if parallel.device_ids:
        args, kwargs = tree_map_only(Tensor, lambda tensor: tensor.to(parallel.src_device_obj), (args, kwargs))
    return parallel.module(*args, **kwargs)
