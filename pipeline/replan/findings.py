"""Under --replan, reuse the results of an earlier attempt's trial forwards.

    attempt 1    trial ──► finding, as JSON, under the digest of the program and the question ──► launcher
    attempt 2    launcher ──► any worker, on any host, that arrives at the same digest

A trial that raises leaves no finding, so it is tried again. The comparison of hosts never uses a finding.
What an installed library reads during a forward is not part of the digest.

Nothing has to be invalidated, since a different program has a different digest.
"""

import json
import os
from collections.abc import Callable
from typing import Any, Protocol, runtime_checkable

from torch import nn

from pipeline.cluster.exit_handler import control_channel
from pipeline.cluster.launcher_client import EARLIER_FINDING, FINDING
from pipeline.cluster.rendezvous import LauncherConnection
from pipeline.core.extra_arguments import HOST_DIRECTORY
from pipeline.core.io.safe_parse import parse_json
from pipeline.core.log import get_logger
from pipeline.models.profiler import device_name
from pipeline.models.replay.plan import Plan
from pipeline.models.replay.plan_values import plan_from_values, plan_to_values
from pipeline.models.replay.trial import Conditions
from pipeline.replan.program_digest import NoDigest, program_digest, users_sources

logger = get_logger(__name__, rank_zero_only=True)


@runtime_checkable
class StatefulLoss(Protocol):
    """A loss that belongs to a larger object, and that records state of its own when a trial calls it."""

    def determinants(self) -> Any:
        """Return all that the loss's computation depends on, apart from the model."""

    def learned(self) -> Any:
        """Return the state that the loss has recorded, as JSON values."""

    def learn(self, learned: Any) -> None:
        """Restore the state that `learned` has returned in another process."""


def reuse[T](
    what: str,
    find: Callable[[], T],
    *,
    model: nn.Module,
    loss: Any,
    conditions: Conditions,
    question: Any,
    to_values: Callable[[T], Any],
    from_values: Callable[[Any], T],
) -> T:
    """Return the result of `find`, reused if an earlier attempt has run the same trial; needs no other rank.

    Args:
        what: names the trial in the log.
        question: all that the result depends on, apart from the model, the loss and the conditions.
        to_values, from_values: convert the result to JSON values and back, or raise `ValueError` to prevent reuse.
    """
    launcher = _launcher()
    if launcher is None:
        return find()
    code = loss.determinants() if isinstance(loss, StatefulLoss) else loss
    try:
        sources = users_sources()
        key = program_digest([what, question, conditions, device_name(conditions.device), model, code])
    except NoDigest as reason:
        logger.info(f"{what} cannot be cached, so a relaunch will repeat it: {reason}")
        return find()

    (earlier,) = launcher.peek([EARLIER_FINDING + key])
    if earlier:
        try:
            values, learned = parse_json(earlier)
            result = from_values(values)
            if isinstance(loss, StatefulLoss):
                loss.learn(learned)
        except (KeyError, TypeError, ValueError) as reason:
            logger.debug(f"{what} is repeated: {reason}")
        else:
            logger.info(f"reusing {what} from an earlier launch")
            return result

    result = find()
    try:
        if users_sources() != sources:
            raise NoDigest("the forward pass imports a module")
        learned = loss.learned() if isinstance(loss, StatefulLoss) else None
        launcher.publish(FINDING + key, json.dumps([to_values(result), learned], separators=(",", ":")))
    except (NoDigest, ValueError) as reason:
        logger.info(f"{what} cannot be cached, so a relaunch will repeat it: {reason}")
    return result


def reuse_plan(trace: Callable[[], Plan], model: nn.Module, loss: Any, conditions: Conditions, question: Any) -> Plan:
    """Return the plan from `trace`, or from an earlier attempt; this is the `CutOptions.find_plan` of a run."""
    return reuse(
        "the trace of the model",
        trace,
        model=model,
        loss=loss,
        conditions=conditions,
        question=question,
        to_values=plan_to_values,
        from_values=plan_from_values,
    )


def keeps_findings() -> bool:
    """Return whether this process is a worker of a job that may be relaunched."""
    return _launcher() is not None


def _launcher() -> LauncherConnection | None:
    """Return the connection of a worker under --replan; a newcomer's probe has none."""
    if HOST_DIRECTORY not in os.environ:
        return None
    return control_channel()
