"""Run a call in the program if the stages cannot follow it. The program fetches one layer's weights at a time."""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from pipeline.core.log import get_logger
from pipeline.models.replay.intercept import Unit
from pipeline.models.replay.units import held_tensors
from pipeline.models.tensor_access import tensors_in
from pipeline.split.division import Division
from pipeline.split.forward import Call, call_model
from pipeline.split.interrupts import signals_postponed
from pipeline.split.remote import Remote, brought_here, fetch
from pipeline.torch_internals import tree_map_only

logger = get_logger(__name__)


class LocalCalls:
    """Runs one model's calls in the program; `tensors` are the model's tensors that the stages know."""

    def __init__(self, division: Division, tensors: Sequence[Tensor]) -> None:
        self._division = division
        self._tensors = tensors
        self._has_warned = False

    def run(self, call: Call, reason: str) -> Any:
        model = self._division.model
        if not self._has_warned:
            self._has_warned = True
            logger.info(
                f"--split: a call of {type(model).__name__} runs in the script's process and fetches the weights "
                f"layer by layer, which is slow, because {reason}"
            )
        if torch.is_grad_enabled():  # the graph must end at the remote weights, so each operator fetches its own
            return call_model(model, call)
        with self._division.tree.interceptor.handling(self._call_unit):
            return call_model(model, call)

    def _call_unit(self, unit: Unit, function: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        is_inference = torch.is_inference_mode_enabled()  # a cache made in this mode can be written only in this mode
        with signals_postponed(), torch.inference_mode(False), torch.no_grad(), brought_here(self._remotes_of(unit)):
            if any(isinstance(tensor, Remote) for tensor in tensors_in((args, kwargs))):
                args, kwargs = tree_map_only(Remote, lambda remote: fetch([remote])[0], (args, kwargs))
            with torch.inference_mode(is_inference), torch.no_grad():
                return function(*args, **kwargs)

    def _remotes_of(self, unit: Unit) -> list[Remote]:
        tensors = [tensor for _, tensor in held_tensors(unit.module)]
        prefix = f"{unit.path}."  # also matches the unit's scales and outside weights
        tensors += [tensor for tensor in self._tensors if vars(tensor).get("weight_name", "").startswith(prefix)]
        return list({id(tensor): tensor for tensor in tensors if isinstance(tensor, Remote)}.values())
