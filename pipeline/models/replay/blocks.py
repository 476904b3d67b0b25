"""The blocks of a cut model, and the segment that runs consecutive blocks in one forward."""

from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping, MutableMapping, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cache, cached_property, partial
from itertools import product
from typing import Any, override

import torch
from torch import Tensor, nn

from pipeline.core.startup import report_progress
from pipeline.models.boundary import Tensors
from pipeline.models.criterion import INPUT_TOKENS
from pipeline.models.forward_code import may_unfreeze_others
from pipeline.models.modes import enter_training_mode, saved_modes
from pipeline.models.origins import Loaded, finish_loading
from pipeline.models.python_state import PythonState, Reachable
from pipeline.models.quantised import VALUE, free_scales
from pipeline.models.replay.adapters import Adapter, DerivedValues, adapters_of
from pipeline.models.replay.batch import BatchFormat, Loss
from pipeline.models.replay.chunked_head import ChunkedHead
from pipeline.models.replay.intercept import Compute, Unit, UnitSeeds
from pipeline.models.replay.meta import Stored
from pipeline.models.replay.outputs import active_recorder, outputs_are_needed, with_recording
from pipeline.models.replay.plan import END, EXTRA_STATE, Plan
from pipeline.models.replay.redirect import GpuRedirect
from pipeline.models.replay.released import Released, give_value, release, release_other_stages
from pipeline.models.replay.run import Run, count_tokens, outputs_of, run_trial, run_whole
from pipeline.models.replay.shell import ModuleTree, Shell
from pipeline.models.replay.trial import CPU, Conditions, trial_of, without_collectives
from pipeline.models.replay.units import copy_modules, has_extra_state, held_tensors
from pipeline.torch_internals import backend_of, uncompiled


@dataclass(eq=False, kw_only=True)
class Recipe:
    """Everything needed to build and run the blocks of one model; all its blocks share it.

    Attributes:
        template: the user's own module, or a private copy whose parameters share their memory with that module.
        in_place: whether stages train `template` itself. Otherwise each instance is a copy of it.
        stored: the initial values of parameters, which are read when their block is built for training.
        example: the flat batch that was traced, under `conditions`.
        needs_full_microbatch: whether `example` is a real micro-batch, since the forward fails on the small example.
        checks: whether the stages are to be compared with the whole model before they train.
        head: whether the head and the loss are computed in chunks.
        cleanup: undoes what the stages have done to the modules, other than training them.
    """

    template: nn.Module
    in_place: bool
    plan: Plan
    batches: BatchFormat
    loss: Loss
    stored: Stored
    example: Tensors
    conditions: Conditions
    needs_full_microbatch: bool
    checks: bool
    head: ChunkedHead = field(default_factory=ChunkedHead)
    cleanup: ExitStack = field(default_factory=ExitStack)
    _instance: ContextVar[Instance | None] = field(default_factory=lambda: ContextVar("instance", default=None))

    def __deepcopy__(self, memo: Any) -> Recipe:
        return self

    def module(self) -> nn.Module:
        """Return the module for a new instance or a trial."""
        return self.template if self.in_place else copy_modules(self.template)

    @contextmanager
    def instance(self, seed: int = 0) -> Iterator[None]:
        """Context in which the blocks that are built belong to one module tree, and get their stored weights."""
        token = self._instance.set(Instance(self, self.module(), seed=seed))
        try:
            yield
        finally:
            self._instance.reset(token)

    def build(self, index: int) -> ReplayBlock:
        """Build a block whose state has the names that it has in the model."""
        instance = self._instance.get()
        if instance is None:
            return ReplayBlock(self._inspected, index)
        instance.read_weights(index)
        return ReplayBlock(instance, index)

    def chunk_loss(self) -> str | None:
        """Chunk the head and the loss from now on, or return why that is impossible. Call it before building stages."""
        if self._inspected.is_compiled:
            self.head.path = None
            self.head.obstacle = "the model or the loss function is compiled"
        self.head.switch_on(self.module(), self.loss, self.batches, self.conditions)
        return self.head.obstacle

    @property
    def backend(self) -> str | Callable[..., Any] | None:
        """The backend with which the program has compiled the model or the loss, if it has."""
        return self._inspected.backend

    @cached_property
    def _inspected(self) -> Instance:
        return Instance(self, self.module())

    @cached_property
    def least_samples(self) -> int:
        """1 if the model trains on a single sample, else 2. Read it before a stage is built in place."""
        with suppress(Exception), trial_of(self.module(), self.loss, self.conditions) as trial:
            batch = self.batches.unflatten(trial.on_device(self.batches.sample(1)))
            with without_collectives(self.plan.is_traced), self.head.deferring(trial.model):
                run_trial(trial, self.loss, batch)
            return 1
        return 2

    @contextmanager
    def scratch(self, device: torch.device) -> Iterator[Iterator[nn.Module]]:
        """Provide the blocks one by one in a trial; see `LayeredModel.scratch`."""
        conditions = Conditions(device)
        with trial_of(self.module(), self.loss, conditions) as trial, without_collectives(self.plan.is_traced):
            instance = Instance(self, trial.model, device)
            probe = trial.probe
            holders = probe.reachable.holders
            changing = {name: holders[name] for name, _ in self.plan.changed.values() if name in holders}
            instance.before_forward = PythonState(changing).restore  # each block must see the same forward

            def blocks() -> Generator[nn.Module]:
                for index in range(len(self.plan.starts)):
                    block = ReplayBlock(instance, index)
                    probe.unload()
                    with ExitStack() as stack:
                        if index in self.plan.repeats and probe.can_sketch:  # only its outputs are needed
                            stack.enter_context(probe.sketching())
                            stack.enter_context(probe)
                        probe.load((*block.parameters(), *block.buffers()))
                        yield block
                    report_progress()

            with closing(blocks()) as built:
                yield built


class Instance(ModuleTree):
    """A module tree on which blocks are built: either one worker's blocks, or all blocks.

    Attributes:
        loaded: the origins of the frozen parameters that were read, by each of their names.
    """

    def __init__(self, recipe: Recipe, model: nn.Module, device: torch.device | None = None, *, seed: int = 0) -> None:
        super().__init__(model, recipe.plan)
        self.recipe = recipe
        self.device = device
        self._seed = seed
        self.loaded: dict[str, Loaded] = {}
        self.before_forward: Callable[[], object] = lambda: None
        self._built: set[int] = set()
        self._restore_modes: Callable[[], None] | None = None  # set in evaluation mode

    def read_weights(self, block: int) -> None:
        """Give the parameters of a block their stored values, unless another block has them already."""
        new = self.identities([block]) - self.identities(self._built) if self.recipe.stored else set()
        missing = {key for key in new if isinstance(key, int)}
        replaced = missing & {self.homes[name].identity for name in self.recipe.stored if name in self.homes}
        derived = DerivedValues(
            [adapter for adapter in self._adapters if adapter.loses_its_base(replaced)] if replaced else []
        )
        self._read(new)
        derived.update()
        if missing:
            for adapter in self._adapters:
                empty = {id(tensor) for tensor in adapter.parameters.values() if tensor.is_meta} & missing
                if empty:
                    unread = {id(tensor) for tensor in adapter.layer.parameters() if tensor.is_meta}
                    self._read(unread)  # the base layer may be in another block
                    adapter.initialise(empty, self._seed)
        self._built.add(block)
        report_progress()

    def _read(self, parameters: Collection[int | str]) -> None:
        """Read the stored parameters among these ids; a quantised weight is quantised at once."""
        if not parameters:
            return
        done: dict[int | str, Loaded] = {}
        for name, (origin, read) in self.recipe.stored.items():
            home = self.homes.get(name)
            if home is None or home.is_buffer or home.identity not in parameters:
                continue
            if home.identity not in done:
                entries, fetched = origin.fetch(read, self.recipe.conditions.device)
                give_value(home.tensor, entries[VALUE])
                done[home.identity] = finish_loading(
                    self.model.get_submodule(name.rpartition(".")[0]), entries, fetched
                )
            if origin.source and not home.tensor.requires_grad:
                self.loaded[name] = done[home.identity]

    @cached_property
    def _adapters(self) -> list[Adapter]:
        return list(adapters_of(self.model))

    def place(self, device: torch.device, stages: Sequence[int]) -> None:
        """Release the state of the blocks that were not built, and move what every stage uses to `device`.

        Every stage uses the buffers outside the state dict, and whatever the model or the loss keeps on another GPU.

        Args:
            stages: the stage of each block.
        """
        self.device = device
        done = self.identities(self._built)
        vars(self.recipe).pop("_inspected", None)
        if self.recipe.in_place:
            self.recipe.stored = {}  # the model has the stored values now
        locations = []
        for block in sorted(set(range(len(stages))) - self._built):
            for name in self.names(block):
                home = self.homes.get(name)
                if home is not None and home.tensor is not None and home.identity not in done:
                    done.add(home.identity)
                    locations.append((home.tensor, f"{name} is on stage {stages[block]}"))
        release_other_stages(locations, device)
        free_scales(self.model)
        prefixes = tuple(f"{path}." for block in self._built for path in self.plan.contents[block].units)
        counters = {name: tensor for name, tensor in held_tensors(self.model) if name in self.plan.counters}
        used = {id(tensor) for name, tensor in counters.items() if name.startswith(prefixes)}
        for name in (name for name, tensor in counters.items() if id(tensor) not in used):
            release(counters[name], f"{name} is on another stage")
        state = {home.identity for home in self.homes.values()}
        buffers = set(map(id, self.model.buffers()))
        for key, (_, tensor) in Reachable(self.model, {"loss": self.recipe.loss}).tensors.items():
            is_misplaced = key not in state and not tensor.is_meta and tensor.device != device and tensor.is_leaf
            if is_misplaced and (tensor.is_cuda or key in buffers):
                if key not in buffers:
                    self.recipe.cleanup.callback(_move, tensor, tensor.device)
                _move(tensor, device)

    @cached_property
    def may_unfreeze(self) -> bool:
        """Whether the code outside the units may unfreeze parameters."""
        return may_unfreeze_others(self.outer_modules.values())

    @cached_property
    def is_compiled(self) -> bool:
        """Whether the user has compiled code outside the units, whose graph an interception would break."""
        return uncompiled(self.recipe.loss) is not None or bool(self._compiled_calls)

    @cached_property
    def _compiled_calls(self) -> list[tuple[nn.Module, str]]:
        """The modules outside the units that the user has compiled, each with the attribute that holds the result."""
        places = product(self.outer_modules.values(), ("_compiled_call_impl", "forward"))
        return [(module, name) for module, name in places if uncompiled(vars(module).get(name)) is not None]

    @property
    def backend(self) -> str | Callable[..., Any] | None:
        """The backend with which the user has compiled code outside the units, if any."""
        functions = [*(vars(module)[name] for module, name in self._compiled_calls), self.recipe.loss]
        return next(filter(None, map(backend_of, functions)), None)

    @contextmanager
    def without_outer_compilation(self) -> Iterator[Loss]:
        """Context in which the code outside the units runs eagerly, as a replay needs; it yields the loss function."""
        compiled = [(vars(module), name, vars(module)[name]) for module, name in self._compiled_calls]
        for module, name in self._compiled_calls:
            eager = module._modules.get("_orig_mod", uncompiled(vars(module)[name]))
            vars(module)[name] = eager if name == "forward" else None
        try:
            yield uncompiled(self.recipe.loss) or self.recipe.loss
        finally:
            for attributes, name, function in compiled:
                attributes[name] = function

    def outer_state(self) -> dict[str, tuple[nn.Module, str]]:
        """Return full name -> (module, attribute) of the state outside the units that every stage has.

        This is the extra state, which the last stage stores, and the user's non-persistent buffers.
        """
        state: dict[str, tuple[nn.Module, str]] = {}
        for path, module in self.outer_modules.items():
            is_table = type(module).__module__.startswith(("transformers.", "timm.", "diffusers."))  # position tables
            keys = [] if is_table else sorted(module._non_persistent_buffers_set)
            if has_extra_state(module):
                keys.append(EXTRA_STATE)
            state |= {f"{path}.{key}".lstrip("."): (module, key) for key in keys}
        return state

    def follow_shapes(self, shapes: Mapping[str, Sequence[int]]) -> None:
        """Give the buffers of other stages these shapes, since a forward may check a shape, or test for None."""
        built_names = {name for block in self._built for name in self.names(block)}
        for name, home in self.homes.items():
            if (
                home.is_buffer
                and name in shapes
                and name not in built_names
                and (home.tensor is None or home.tensor.is_meta)
            ):
                empty = torch.empty(shapes[name], dtype=getattr(home.tensor, "dtype", None), device="meta")
                home.table[home.key] = release(empty, getattr(home.tensor, "_location", f"{name} is on another stage"))

    def set_mode(self, training: bool) -> None:
        """Switch the whole model to evaluation mode, or back to the modes that it had before."""
        if not training and self._restore_modes is None:
            self._restore_modes = saved_modes(self.model)
            self.model.eval()
        elif training and self._restore_modes is not None:
            restore = self._restore_modes
            self._restore_modes = None
            enter_training_mode(self.model)
            restore()


def _move(tensor: Tensor, device: torch.device) -> None:
    tensor.data = tensor.data.to(device)


class ReplayBlock(nn.Module):
    """One block of a cut model: a tree of plain containers around the model's own units, and views of further state.

    Its own attributes all start with `_replay`, so that they cannot collide with the model's submodules.
    """

    def __init__(self, instance: Instance, index: int) -> None:
        super().__init__()
        self._replay_instance = instance
        self._replay_index = index
        self._replay_segment: Segment | None = None  # for running this block by itself
        self.gradient_checkpointing = instance.plan.recomputes  # `forward_code.may_recompute` looks for this attribute
        model = instance.model
        contents = instance.plan.contents[index]
        for path in contents.units:
            for other in instance.paths[id(model.get_submodule(path))]:
                parent, _, name = other.rpartition(".")
                _node(self, parent)._modules[name] = model.get_submodule(path)
        for name in contents.tensors:
            path, _, key = name.rpartition(".")
            _show(_node(self, path), model.get_submodule(path), key)

    @override
    def forward(self, *tensors: Tensor) -> Tensors:
        if self._replay_segment is None:
            self._replay_segment = fused([self])
        assert self._replay_segment is not None
        return self._replay_segment(tensors, UnitSeeds(host_seed=0) if self._replay_segment.shares_host_draws else None)

    @override
    def train(self, mode: bool = True) -> ReplayBlock:
        self.training = mode
        self._replay_instance.set_mode(mode)
        return self

    @override
    def _apply(self, *args: Any, **kwargs: Any) -> Any:
        self._replay_segment = None  # a segment is bound to a device
        return super()._apply(*args, **kwargs)  # type: ignore[no-untyped-call]


def _node(root: nn.Module, path: str) -> nn.Module:
    """Return the module at this path, adding empty containers as needed."""
    for name in filter(None, path.split(".")):
        if name not in root._modules:
            root._modules[name] = nn.Module()
        root = root._modules[name]  # type: ignore[assignment]
    return root


def _show(node: nn.Module, module: nn.Module, key: str) -> None:
    """Make a parameter, a buffer or the extra state of `module` part of the container that stands for it."""
    if node is module:
        return
    if key == EXTRA_STATE:
        vars(node)["_replay_source"] = module
        container: type = type(node)
        node.__class__ = _with_extra_state(container)
        return
    kind = "_parameters" if key in module._parameters else "_buffers"
    if not isinstance(vars(node)[kind], _Subset):
        vars(node)[kind] = _Subset(getattr(module, kind))
    vars(node)[kind].shown[key] = None


@cache
def _with_extra_state(kind: type) -> Any:
    members = {
        "get_extra_state": lambda self: self._replay_source.get_extra_state(),
        "set_extra_state": lambda self, state: self._replay_source.set_extra_state(state),
    }
    return type(kind.__name__, (kind,), members)


class _Subset(MutableMapping[str, Any]):
    """A live view of some of a module's parameters or buffers."""

    def __init__(self, table: Any) -> None:
        self._table = table
        self.shown = dict[str, None]()

    @override
    def __getitem__(self, key: str) -> Any:
        if key not in self.shown:
            raise KeyError(key)
        return self._table[key]

    @override
    def __setitem__(self, key: str, value: Any) -> None:
        self._table[key] = value
        self.shown[key] = None

    @override
    def __delitem__(self, key: str) -> None:
        del self.shown[key]

    @override
    def __iter__(self) -> Iterator[str]:
        return (key for key in self.shown if key in self._table)

    @override
    def __len__(self) -> int:
        return sum(1 for _ in self)


def _plainly(unit: Unit, call: Callable[[], Any]) -> Any:
    return call()


class Segment:
    """Runs consecutive blocks in one forward of the model; if these are all blocks, nothing is replayed.

    Args:
        compute: runs the calls of the units that are computed here.
    """

    def __init__(self, instance: Instance, blocks: range, device: torch.device, compute: Compute = _plainly) -> None:
        self.instance = instance
        self._blocks = blocks
        self._device = device
        self._compute = compute
        self._shell = None if len(blocks) == len(instance.plan.starts) else Shell(instance, blocks, device, compute)

    def __call__(self, inputs: Tensors, seeds: UnitSeeds | None = None) -> Tensors:
        """Return the next stage's inputs, or the loss and the metrics; see `Run`."""
        recorder = active_recorder()
        with nullcontext() if seeds is None else seeds.forward():
            if recorder is None:
                return self._run(inputs, seeds)
            received = inputs if self._blocks.start else ()
            is_last = self._blocks.stop == len(self.instance.plan.starts)
            return recorder.run_stage(partial(self._run, inputs, seeds), received, is_last=is_last)

    @property
    def shares_host_draws(self) -> bool:
        """Whether other stages run the same code, and must draw the same numbers from NumPy and `random`."""
        return self._shell is not None and self.instance.plan.draws_on_host

    @property
    def positions(self) -> range:
        """The positions of the forward that lie in these blocks."""
        starts = [*self.instance.plan.starts, END + 1]
        return range(starts[self._blocks.start], starts[self._blocks.stop])

    def _run(self, inputs: Tensors, seeds: UnitSeeds | None) -> Tensors:
        instance = self.instance
        recipe = self.instance.recipe
        instance.before_forward()
        defers = self._blocks.stop == len(instance.plan.starts) and not outputs_are_needed()
        with self._redirect(), recipe.head.deferring(instance.model) if defers else nullcontext():
            if self._shell is None:
                batch = recipe.batches.unflatten(inputs)
                loss = with_recording(recipe.loss)
                if instance.is_compiled and self._compute is _plainly:
                    return outputs_of(loss(instance.model, batch), instance.plan)
                return outputs_of(run_whole(instance, loss, batch, seeds, self._compute), instance.plan)
            with instance.without_outer_compilation() if instance.is_compiled else nullcontext(recipe.loss) as loss:
                return Run(self._shell, instance.plan, self._blocks, seeds)(recipe.batches, loss, inputs)

    def token_sums(self, inputs: Tensors) -> dict[str, Tensor]:
        """Return the number of tokens in a micro-batch as a sum for the log; {} if the example has none."""
        if not self._has_tokens:
            return {}
        tokens = count_tokens(self.instance.recipe.batches, inputs, is_first=self._blocks.start == 0)
        return {INPUT_TOKENS: torch.zeros((), dtype=torch.int64, device=self._device) if tokens is None else tokens}

    @cached_property
    def _has_tokens(self) -> bool:
        batches = self.instance.recipe.batches
        return count_tokens(batches, batches.example, is_first=True) is not None

    def _redirect(self) -> AbstractContextManager[Any]:
        is_needed = self._device.type == "cuda" and self.instance.plan.named_gpus - {self._device.index}
        return GpuRedirect(self._device) if is_needed else nullcontext()

    def in_backward(self, seeds: UnitSeeds) -> AbstractContextManager[None]:
        """Context for the backward of a forward that was given these seeds."""
        return self.instance.interceptor.handling(seeds.repeat)

    @property
    def units(self) -> list[Unit]:
        """The units that are computed here."""
        contents = self.instance.plan.contents
        units = self.instance.interceptor.units
        unit_paths = {path for block in self._blocks for path in contents[block].units}
        return [unit for path, unit in units.items() if path in unit_paths or self._shell is None]

    def compute_with(self, compute: Compute) -> None:
        """Run the calls of this segment's units through `compute` from now on."""
        self._compute = compute
        if self._shell is not None:
            self._shell.compute = compute

    @contextmanager
    def repeating(self, unit: Unit) -> Iterator[None]:
        """Context in which a backward runs a unit again."""
        with self._redirect(), self.instance.interceptor.suspended(unit):
            yield

    def reachable(self, units: Collection[Unit], *, code: bool = False) -> Reachable:
        """Return the state of these units, and of the modules outside all units.

        Args:
            code: include what their methods, their hooks and the loss refer to.
        """
        others = [unit.module for unit in self.instance.interceptor.units.values() if unit not in units]
        loss = {"loss": self.instance.recipe.loss} if code else None
        return Reachable(self.instance.model, loss, functions=code, skip=others)


def fused(blocks: Sequence[nn.Module], wrap: Callable[[nn.Module], Callable[..., Any]] | None = None) -> Segment | None:
    """Return the segment of a stage's blocks; None for ordinary blocks. `wrap` compiles a unit."""
    replayed = [block for block in blocks if isinstance(block, ReplayBlock)]
    if not replayed:
        return None
    instance = replayed[0]._replay_instance
    indices = range(replayed[0]._replay_index, replayed[-1]._replay_index + 1)
    if wrap is not None:
        for index in indices:
            for path in instance.plan.contents[index].units:
                unit = instance.interceptor.units[path]
                unit.call = unit.module if instance.recipe.head.is_in(unit) else wrap(unit.module)
    state = (
        tensor.device
        for tensor in (*replayed[0].parameters(), *replayed[0].buffers())
        if not isinstance(tensor, Released)
    )
    return Segment(instance, indices, instance.device or next(state, CPU))


def instance_of(blocks: Iterable[nn.Module]) -> Instance | None:
    """Return the instance that a stage's blocks belong to; None for ordinary blocks."""
    return next((block._replay_instance for block in blocks if isinstance(block, ReplayBlock)), None)


def layers_of(prefix: str, block: nn.Module) -> list[tuple[str, nn.Module]]:
    """Return (prefix, module) of the units in a block of a cut model, and any other block as it is."""
    if not isinstance(block, ReplayBlock):
        return [(prefix, block)]
    instance = block._replay_instance
    return [
        (f"{path}.", instance.model.get_submodule(path)) for path in instance.plan.contents[block._replay_index].units
    ]
