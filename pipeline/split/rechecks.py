"""Repeat the first call's comparison while the model trains, since no search finds all that a forward reads.

One comparison of results judges the first call, a repeated start, and later calls at growing intervals. It only detects
a difference; sending what the stages need is the job of the searches.
"""

from collections import Counter
from functools import partial

from pipeline.core.log import get_logger
from pipeline.errors import PeerLost, UserError
from pipeline.models.boundary import Tensors
from pipeline.models.replay.intercept import checkpoint_region
from pipeline.split.attributes import Attributes
from pipeline.split.comparison import Tolerances, Verdict, compare, is_due
from pipeline.split.division import Division
from pipeline.split.guide import Guide, LayerResults, pack_guide
from pipeline.split.link import Parcel
from pipeline.split.modes import Modes
from pipeline.split.muting import Outputs
from pipeline.split.operations import Operations
from pipeline.split.refusal import describe_failure, raise_failure, refusal, tentatively
from pipeline.split.stage_trial import Results, StageTrial, pack_inputs, try_later_call, unpack_inputs

logger = get_logger(__name__)

SAME_CPU_TOLERANCE = 1e-5


class _NoTrial(Exception):
    """A trial cannot run. The message is a clause that follows "because"."""


class Rechecks:
    """The comparisons of one model. Calls with and without gradients are counted separately, so both are compared.

    Args:
        tolerance: for a GPU, whose kernels two processes may choose differently, and for another kind of CPU.
        first: the verdict on the first call; None after a repeated start, which has compared nothing.
    """

    def __init__(
        self, division: Division, operations: Operations, outputs: Outputs, tolerance: float, first: Verdict | None
    ) -> None:
        self._division = division
        self._operations = operations
        self._outputs = outputs
        is_on_cpu = division.conditions.device.type == "cpu"
        self._tolerances = Tolerances(SAME_CPU_TOLERANCE if is_on_cpu else tolerance, tolerance)
        self._counts = Counter[bool]()  # number of calls with and without gradients
        self._last_equal = 0 if first is None else 1
        self._failure = ""  # why the present call's trial has failed
        self._has_told = False
        self._has_doubted = False
        if first is not None and first.obstacle:
            self._tell(first.obstacle)
        if first is not None and first.doubt:
            self._doubt(first.doubt, call=1)

    def count_call(self, modes: Modes) -> bool:
        """Count a call, and return whether it is to be compared."""
        self._counts[modes.grad] += 1
        self._failure = ""
        if self._division.conditions.keeps and checkpoint_region() is not None:  # the region would keep trial tensors
            return False
        return is_due(self._counts[modes.grad]) and self._counts.total() > self._last_equal

    def run(self, attributes: Attributes, inputs: Tensors, modes: Modes, *, sends_all: bool) -> None:
        """Compare each serving stage's part of a call, before the call is made.

        Raises:
            UserError: a stage's results differ from the program's.
        """
        inputs = tuple(tensor.detach().requires_grad_(tensor.requires_grad and modes.grad) for tensor in inputs)
        servers = self._operations.servers
        for stage in servers.stages:
            parcel = Parcel(servers.link.device)
            nodes = pack_inputs(inputs, parcel)
            try_here = partial(self._try_here, attributes, stage, unpack_inputs(nodes, parcel), modes, sends_all)
            try_there = partial(self._try_there, stage, inputs, modes, sends_all)
            try:
                theirs = try_there(None)
                inputs, ours = try_here(Guide())
                verdict = compare(ours, theirs, self._tolerances, try_here, try_there)
            except _NoTrial as reason:
                self._failure = str(reason)
                return
            if verdict.difference and ours.hooks != theirs.hooks:
                self._tell(f"the layers of stage {stage} add or remove hooks")
            elif verdict.difference:
                raise self._refusal(stage, verdict.difference)
            elif verdict.obstacle:
                self._tell(verdict.obstacle)
            elif verdict.doubt:
                self._doubt(f"{verdict.doubt} on stage {stage}", call=self._counts.total())
        self._last_equal = self._counts.total()

    def after_call(self) -> None:
        """Warn if the trial of a call has failed, although the stages could make the call itself."""
        if self._failure:
            self._tell(self._failure)

    def _try_there(
        self, stage: int, inputs: Tensors, modes: Modes, sends_all: bool, layers: LayerResults | None
    ) -> Results:
        servers = self._operations.servers
        with servers.link.lock:
            nodes = pack_inputs(inputs, servers.parcels[stage])
            guide = pack_guide(layers, servers.parcels[stage])
            answer, _ = servers.ask(
                stage, "of_model", self._division.number, "try_call", nodes, modes, sends_all, guide
            )
        if isinstance(answer, str):
            raise _NoTrial(f"a trial run fails on stage {stage} ({answer})")
        return Results(*answer)

    def _try_here(
        self, attributes: Attributes, stage: int, inputs: Tensors, modes: Modes, sends_all: bool, guide: Guide
    ) -> StageTrial:
        try:
            with tentatively(), self._outputs.silenced(), self._operations.unwatched():
                return try_later_call(self._division, attributes, stage, inputs, modes, sends_all, guide)
        except PeerLost:
            raise
        except Exception as error:
            raise_failure()
            raise _NoTrial(f"a trial run fails in the script's process ({describe_failure(error)})") from error

    def _tell(self, obstacle: str) -> None:
        if not self._has_told:
            self._has_told = True
            logger.warning(
                "warning: --split: heturun cannot always check the stages against the script's original "
                f"{type(self._division.model).__name__}, because {obstacle}; if the script changes a model setting, "
                "the stages may silently keep the old value"
            )

    def _doubt(self, what: str, *, call: int) -> None:
        if not self._has_doubted:
            self._has_doubted = True
            logger.warning(
                f"warning: --split: {what} differs from that of the script's original model at call {call}; training "
                "continues, since the cause may be rounding differences between devices, but it may also be a setting "
                "that was not propagated to the stage"
            )

    def _refusal(self, stage: int, difference: str) -> UserError:
        what = f"{difference} on stage {stage} differs from that of the script's original model"
        if not self._last_equal:
            return refusal(
                f"{what} after the stages re-ran the program's start-up code, probably because a file was edited in "
                "the meantime or differs between the hosts; restart with the same files everywhere"
            )
        return refusal(
            f"{what} at call {self._counts.total()}, but still matched at call {self._last_equal}, probably because of "
            "settings that changed after the first call in a place that heturun does not track; store such settings in "
            "attributes of the model"
        )
