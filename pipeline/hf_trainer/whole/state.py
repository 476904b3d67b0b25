"""Whether a job's model is whole or split on this rank, and the changes from one to the other."""

import json
import secrets
import zlib
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from functools import partial
from itertools import islice
from typing import Annotated, Any, NamedTuple

import torch
from torch import nn

from pipeline.cluster.exit_handler import is_secondary
from pipeline.core.agreement import Fold
from pipeline.core.log import get_logger
from pipeline.errors import UserError, first_line
from pipeline.frontend.generation import adapter_switches
from pipeline.hf_trainer.loss_weights import LossWeights
from pipeline.hf_trainer.whole.callback_weights import WeightsOnDemand
from pipeline.hf_trainer.whole.checksums import Checksums
from pipeline.hf_trainer.whole.foreign_weights import ForeignWeights
from pipeline.models.offloading import offload_layers, stop_offloading
from pipeline.models.quantised import move_attached
from pipeline.models.replay.released import before_release, give_value
from pipeline.models.replay.units import named_state
from pipeline.models.tensor_subclasses import flattened
from pipeline.stepped.job import SteppedJob
from pipeline.stepped.optional_calls import CallVote
from pipeline.unchanged.script_barriers import meet_at

logger = get_logger(__name__)


class _Start(NamedTuple):
    stays_split: Annotated[bool, Fold.ANY]  # under --replan, each host has its own command
    job_token: Annotated[str, Fold.FIRST]


class ScriptChanges(NamedTuple):
    """What the script has done to a whole model. A value is None if it differs between the ranks.

    Attributes:
        is_as_cut: whether the model has the parameters that the stages were built on; false for a merged model.
        parameters: for each pipeline, a digest of which parameters have new values, and which adapters are active.
        values: for each pipeline, a digest of all new values.
    """

    is_as_cut: Annotated[bool | None, Fold.SAME]
    parameters: Annotated[dict[int, int | None], Fold.SAME]
    values: Annotated[dict[int, int | None], Fold.SAME]


class ModelState:
    """Makes a job's model whole, and splits it again. With one stage in every pipeline, there is little to do.

    Attributes:
        stays_split: whether --stay-split applies.
        job_token: a random name that all ranks have for this job, once it has started.
    """

    def __init__(self, loop: SteppedJob) -> None:
        self._loop = loop
        self._model = loop.model
        self._world = loop.world
        self.loss_weights = LossWeights(loop.model)
        self._checksums = Checksums()
        self._foreign = ForeignWeights(loop, self._checksums)
        self.stays_split = loop.settings.stay_split
        self.job_token = ""
        self._structure: list[Any] = []  # the parameters' structure when the model last became whole
        self._baseline: dict[str, int] = {}  # the checksums at that time
        self._vote: CallVote
        self._barriers = 0  # number of barriers that the script has reached with a whole model
        self._on_demand: WeightsOnDemand | None = None  # while callbacks run
        self._has_lent = False

    @property
    def is_whole(self) -> bool:
        return self._loop.script_has_model

    # --- the start

    def cutting(self, *, for_training: bool) -> AbstractContextManager[None]:
        """Return the context in which the job cuts the model, for training or else for an evaluation."""
        if self.stays_split:
            return nullcontext()
        return before_release(partial(self._foreign.keep, with_trained=not for_training))

    def connect(self) -> None:
        """Prepare for the script's calls of the model; all ranks call it, once the job has started."""
        start = self._loop.peers.agree(_Start(self.stays_split, secrets.token_hex(8)))
        self.stays_split = start.stays_split and self._loop.is_split
        self.job_token = start.job_token
        if not self.stays_split:
            self._loop.serve_lone_calls(partial(self._foreign.fetch, receives=False))
        self._vote = self._loop.make_call_vote()

    # --- from split to whole

    def fetch(self) -> str | None:
        """Get the other stages' weights on all ranks, or return why a rank cannot. Collective, in a call of the job."""
        try:
            problem = self._foreign.fetch()
        except Exception as error:
            if not is_secondary(error):
                raise
            problem = f"another stage has disconnected or is too slow ({first_line(error)})"
        return self._loop.peers.first_problem(problem)

    def make_whole(self) -> None:
        """Hand the model to the script, after `fetch` has succeeded."""
        self.undo_split()
        if self._loop.is_split:
            self._structure = _structure_of(self._model)
            self._baseline = self._present_checksums()

    def undo_split(self) -> None:
        """Make the model whole with the values that this rank has; correct only if the stages have changed no value."""
        self._show()
        self._loop.script_has_model = True

    def _show(self) -> None:
        self._foreign.show()
        if self._world.device.type == "cuda" and self._world.num_stages > 1:
            with suppress(torch.OutOfMemoryError):  # the script can still merge and save
                self._move_outer_tensors()
            offload_layers(self._model)

    @torch.inference_mode(False)  # the tensors stay on the GPU after the script's call
    def _move_outer_tensors(self) -> None:
        """Move to the GPU the tensors that are read outside a layer, and the parameter that decides `model.device`."""
        state = dict(named_state(self._model))
        tensors: list[torch.Tensor] = list(islice(self._model.parameters(), 1))
        for block in self._loop.cut_plan.contents:
            tensors.extend(state[name] for name in block.tensors if name in state)
        for tensor in tensors:
            if tensor.is_cpu:
                give_value(tensor, tensor.data.to(self._world.device))
        move_attached(self._model)

    @contextmanager
    def whole_for_lone_call(self, refusal: UserError) -> Iterator[None]:
        """Make a split model whole in the body, on a stage whose call the others have answered with `serve_lone_call`.

        Raises:
            UserError: `refusal`, if the model cannot be made whole.
        """
        if self.stays_split:
            raise refusal
        problem = self._foreign.fetch()
        if problem is not None:
            raise UserError(f"{refusal}; this rank cannot run the model by itself, since {problem}") from None
        with self._shown():
            yield

    @contextmanager
    def weights_on_demand(self) -> Iterator[None]:
        """Let the callbacks in the body read a split model's weights; needs no other rank unless they read them."""
        if self.is_whole or self.stays_split or self._world.num_stages == 1 or self._on_demand is not None:
            yield
            return
        self._on_demand = WeightsOnDemand(self._model, self._lend)
        try:
            with self._on_demand.active():
                yield
        finally:
            self._on_demand = None

    def split_in_callback(self) -> AbstractContextManager[None]:
        """Return the context for a callback's call of the job, in which weights that it has read are released."""
        return nullcontext() if self._on_demand is None else self._on_demand.suspended()

    def _lend(self, until_split: ExitStack) -> None:
        self._loop.generation.announce_fetch()
        problem = self._foreign.fetch()
        if problem is None:
            until_split.enter_context(self._shown())
        if problem is not None and not self._has_lent:
            logger.warning(f"warning: a callback cannot read the other stages' weights, since {problem}")
        elif not self._has_lent and self._loop.is_main:
            logger.info("a callback reads the weights, so the other stages' weights are fetched on every call")
        self._has_lent = True

    @contextmanager
    def _shown(self) -> Iterator[None]:
        self._show()
        try:
            yield
        finally:
            stop_offloading(self._model)
            self._foreign.hide_in_files(with_trained=True)  # the next call reuses the files if no update comes first

    # --- from whole to split

    def split(self, *, for_training: bool = False) -> None:
        """Take the model back from the script; needs no other rank."""
        self._loop.script_has_model = False
        stop_offloading(self._model)
        if for_training:
            self._foreign.hide_in_files(with_trained=False)
        else:
            self._foreign.hide()

    @property
    def is_as_cut(self) -> bool:
        """Whether the whole model has the parameters that the stages were built on."""
        return _structure_of(self._model) == self._structure

    def compare_changes(self) -> ScriptChanges:
        """Return what the ranks' scripts have done to the whole model. Collective, inside a call of the job."""
        is_as_cut = self.is_as_cut
        changes = self._changes() if is_as_cut else {}
        parameter_names = flattened(dict(self._model.named_parameters())).keys()
        edited_names = sorted(changes.keys() & parameter_names)
        pipeline = self._world.pipeline
        local_changes = ScriptChanges(
            is_as_cut,
            parameters={pipeline: _digest([edited_names, adapter_switches(self._model)])},
            values={pipeline: _digest(changes)},
        )
        return self._loop.peers.agree_patiently(local_changes)

    def all_stages_call(self, call: str) -> bool:
        """Return whether all stages of the pipeline make this call of the whole model, and have the same weights."""
        return self._vote.all_call(f"{call} {_digest(self._changes())}")

    def stop_being_awaited(self) -> None:
        """Tell any stage waiting in `all_stages_call` that this stage continues with something that all stages do."""
        if self.is_whole and not self._loop.is_closed:
            self._vote.end_period()

    def wait_at_barrier(self) -> None:
        """Wait as long as DDP would for a rank that merges or uploads; a collective would end after --timeout."""
        if not self.is_whole or self._world.size == 1:
            return
        self.stop_being_awaited()
        if not self._loop.peers.is_elastic:  # an elastic job may have lost a rank
            self._barriers += 1
            meet_at(f"whole model/{self.job_token}/{self._barriers}")

    def _present_checksums(self) -> dict[str, int]:
        if self._world.num_stages == 1:  # there is no other stage to compare checksums with
            return {}
        return self._checksums.of(flattened(dict(named_state(self._model))))

    def _changes(self) -> dict[str, int]:
        """Return the checksums of the tensors that have changed since the model became whole."""
        checksums = self._present_checksums()
        return {name: checksum for name, checksum in checksums.items() if checksum != self._baseline.get(name)}


def _structure_of(model: nn.Module) -> list[Any]:
    return [(name, id(weight), weight.shape, weight.dtype) for name, weight in model.named_parameters()]


def _digest(value: Any) -> int:
    return zlib.crc32(json.dumps(value, sort_keys=True).encode())
