"""`generate` of `Pipeline` and `Result`: the model's own method, on the stages of one pipeline."""

import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from enum import IntEnum
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from pipeline.cluster.stage_link import CONNECTING, StageLink
from pipeline.cluster.world import World
from pipeline.errors import PeerLost, UserError
from pipeline.frontend.job import chief_host
from pipeline.frontend.lockstep import Lockstep
from pipeline.frontend.own_module import redirect_dispatch_hooks
from pipeline.models.checksums import checksum_of_inputs
from pipeline.models.modes import all_modules, saved_modes
from pipeline.models.quantised import move_attached
from pipeline.models.replay.cut import CutModel
from pipeline.models.tensor_access import tensors_in
from pipeline.report.trackers import CLOSE_S
from pipeline.torch_internals import tree_map_only
from pipeline.train.loop.worker import Worker

MIN_PATIENCE_S = 30.0
_ALL_RANKS = "all ranks of a pipeline must call it, so branch on is_main only to print the result"


class Call(IntEnum):
    """What a rank is about to do."""

    GENERATE = 0
    EXPORT = 1
    OTHER = 2
    FETCH = 3  # the rank needs the other stages' weights, which they send from `serve_lone_call`


class CalledAlone(UserError):
    """Another stage has moved on to a different call. That stage runs `Generation.serve_lone_call`, and then waits."""


class Generation:
    """Generates with a model that `worker` holds one stage of. All ranks construct this object; it outlives the worker.

    Without a worker, the model is whole, and stays on its device. `for_forward` connects the stages even if the model
    has no `generate`.

    Attributes:
        serve_lone_call: what this rank does when another rank gets `CalledAlone`.
    """

    def __init__(self, model: object, worker: Worker | None = None, *, for_forward: bool = False) -> None:
        self.serve_lone_call: Callable[[], object] = lambda: None
        self._model = model
        self._link: StageLink | None = None
        self._device: torch.device | None = None
        if worker is None:
            return
        world = worker.world
        if not world.identity.threads:
            self._device = world.device
        cut = worker.task.model
        if isinstance(cut, CutModel) and (for_forward or hasattr(model, "generate")):
            self._plan = cut.recipe.plan
            self._borrowed = {id(loan.leaf) for loan in worker.stage.tied.borrowed}
            if world.pipeline_group() is not None:
                self._link = StageLink(world)
            elif not world.placement.is_rectangle:
                world.barrier(CONNECTING)  # the deeper pipelines enter this barrier too
            self._patience_s = patience_s(worker)

    def announce(self, call: Call) -> None:
        """Announce a call other than `generate` to the pipeline's ranks, since one of them may be in `generate`.

        That rank takes part in an export. For any other call it gets `CalledAlone`, and this rank waits for it.
        """
        if self._link is None:
            return
        while True:
            rows = self._link.gather([call, 0])
            calls = {stage_call for stage_call, _ in rows}
            if Call.FETCH not in calls and (Call.GENERATE not in calls or Call.EXPORT in calls):
                return
            self.serve_lone_call()

    def announce_fetch(self) -> None:
        """Wait until every other stage is about to fetch the weights too, or to send its weights to this stage.

        Raises:
            UserError: another stage does not arrive in time.
        """
        assert self._link is not None
        try:
            self._link.gather([Call.FETCH, 0], timeout_s=self._patience_s)
        except PeerLost as error:
            raise UserError(
                f"a callback on stage {self._link.rank} reads the model's weights, but another stage did not send its "
                f"part ({error}); read the weights on all ranks, or raise --timeout"
            ) from None

    def __call__(
        self,
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        *,
        join_export: Callable[[], object] = lambda: None,
        method: Callable[..., Any] | None = None,
    ) -> Any:
        """Return the result of `method` or the model's `generate`, in evaluation mode and on the inputs' device.

        Raises:
            UserError: the model has no such method, or the pipeline's ranks do not make the same call.
        """
        model = self._model
        if not isinstance(model, nn.Module) or not (method or hasattr(model, "generate")):
            raise UserError(f"{type(model).__name__} has no generate method; add one, or use a model that has one")
        self.meet(args, kwargs, join_export)
        device = self._device or next((tensor.device for tensor in model.parameters()), torch.device("cpu"))
        inputs = tensors_in((args, kwargs))
        model_class: Any = type(model)
        function: Any
        if method:
            function = method
        elif hasattr(model_class, "generate"):  # a caller may have replaced the instance's method by `pipe.generate`
            function = partial(model_class.generate, model)
        else:
            function = model.generate
        with torch.inference_mode(False), torch.no_grad(), _evaluating(model, self._device):
            args, kwargs = tree_map_only(Tensor, lambda tensor: tensor.to(device, copy=True), (args, kwargs))
            call = partial(function, *args, **kwargs)
            if self._link is None:
                result = call()
            else:
                result = Lockstep(model, self._plan, self._link, device, self._borrowed)(call)
        if inputs and isinstance(result, Tensor):
            return result.to(inputs[0].device)
        return result

    def meet(self, args: Sequence[Any], kwargs: Mapping[str, Any], join_export: Callable[[], object]) -> None:
        """Wait until all stages are about to call the model with these arguments; raises like `__call__`."""
        if self._link is not None:
            assert isinstance(self._model, nn.Module)
            self._meet(self._link, fingerprint(self._model, args, kwargs), join_export)

    def _meet(self, link: StageLink, arguments: int, join_export: Callable[[], object]) -> None:
        """Wait until all stages have called `generate` with the same arguments, and join their exports meanwhile."""
        while True:
            try:
                rows = link.gather([Call.GENERATE, arguments], timeout_s=self._patience_s)
            except PeerLost as error:
                raise UserError(
                    f"generate was not called on every stage ({error}); {_ALL_RANKS}; "
                    f"if some ranks simply need more than {self._patience_s:g} s to reach the call, raise --timeout"
                ) from None
            calls, fingerprints = zip(*rows, strict=True)
            if Call.FETCH in calls:
                self.serve_lone_call()
            elif Call.EXPORT in calls:
                join_export()
            else:
                break
        if Call.OTHER in calls:
            raise CalledAlone(
                f"generate was called on stage {link.rank}, but not on stage {calls.index(Call.OTHER)}; {_ALL_RANKS}"
            )
        if len(set(fingerprints)) > 1:
            raise UserError(
                "generate was called with different arguments on another stage; "
                "pass the same arguments on all ranks of a pipeline"
            )


def main_stage(world: World) -> int:
    """Return the stage of this pipeline that the main rank has, or would have."""
    chief = chief_host(world)
    stages_on_chief = [stage for stage in range(world.num_stages) if world.row[stage].host == chief]
    return min(stages_on_chief, default=0)


def patience_s(worker: Worker) -> float:
    """Return how long this rank waits for the others to call `generate`.

    If a stage calls `generate` alone by mistake, it is the main stage, so that stage times out early. The main stage is
    also the stage that is late for a good reason, such as an export, so the others wait for the whole timeout.
    """
    world = worker.world
    if world.stage != main_stage(world):
        return world.timeout_s
    # closing the trackers may delay the logging rank's return from `fit`
    closing_s = CLOSE_S if worker.settings.report_to else 0.0
    short_wait_s = max(MIN_PATIENCE_S, world.timeout_s / 10)
    return min(world.timeout_s, short_wait_s + closing_s)


def labelled_prompt(
    model: nn.Module, loss: object, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> dict[str, Tensor]:
    """Return the arguments of transformers' `generate` as a training batch, to cut the model on.

    Raises:
        UserError: the batches of this model or loss are of an unknown form.
    """
    name = getattr(model, "main_input_name", "")
    prompt = args[0] if args else kwargs.get("inputs")
    batch = {name: prompt, **kwargs}
    if loss is not None or not name or not isinstance(batch[name], Tensor):
        raise UserError(
            "pipe.generate was called before training, while the model is on the meta device; "
            "pass example=, or train first"
        )
    batch = {key: value for key, value in batch.items() if isinstance(value, Tensor) and key != "inputs"}
    placeholder_tokens = torch.zeros(len(batch[name]), 2, dtype=torch.int64)
    batch["labels"] = batch.get("input_ids", placeholder_tokens)
    example = {}
    for key, tensor in batch.items():
        doubled = torch.cat([tensor, tensor])
        if doubled.shape[1:] == (1,):  # the loss needs a second token to predict
            doubled = doubled.repeat(1, 2)
        example[key] = doubled
    return example


def fingerprint(model: nn.Module, args: Sequence[Any], kwargs: Mapping[str, Any]) -> int:
    """Return a checksum of a call's tensors, numbers and adapters. Other objects, such as a streamer, may differ."""
    values = [*args, *(kwargs[name] for name in sorted(kwargs))]
    numbers = torch.tensor([value for value in values if isinstance(value, int | float)], dtype=torch.float64)
    return zlib.crc32(adapter_switches(model).encode(), checksum_of_inputs([numbers, *tensors_in(values)]))


def adapter_switches(model: nn.Module) -> str:
    """Describe which of peft's adapters are in effect, which the weights do not show."""
    switches = []
    for module in all_modules(model):
        if hasattr(type(module), "active_adapters") and isinstance(getattr(module, "disable_adapters", None), bool):
            switches.append((module.active_adapters, module.disable_adapters))
    return repr(switches)


@contextmanager
def _evaluating(model: nn.Module, device: torch.device | None) -> Iterator[None]:
    """Put the model in evaluation mode, and this rank's weights on `device`, which they leave when `fit` returns."""
    with ExitStack() as undo:
        undo.callback(saved_modes(model))
        model.eval()
        if device is not None:
            redirect_dispatch_hooks(model, device, undo)
            _move_stage(model, device, undo)
        yield


def _move_stage(model: nn.Module, device: torch.device, undo: ExitStack) -> None:
    """Move this rank's weights, buffers and quantisation scales to `device`, until `undo` closes."""
    tensors = (*model.parameters(), *model.buffers())
    elsewhere = [tensor for tensor in tensors if not tensor.is_meta and tensor.device != device]
    if not elsewhere:
        return
    undo.callback(move_attached, model)  # this callback runs after the weights are moved back
    for tensor in elsewhere:
        undo.callback(setattr, tensor, "data", tensor.data)
        tensor.data = tensor.data.to(device)
    move_attached(model)
