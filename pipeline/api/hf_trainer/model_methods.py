"""The methods of a Trainer's model that run through the stages once it is split: forward, generate, save_pretrained."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial, wraps
from typing import Any

import torch
from accelerate.utils import convert_to_fp32

from pipeline.api.loop_job import LoopJob
from pipeline.api.own_module import replaced
from pipeline.core.log import logging_rank
from pipeline.errors import UserError
from pipeline.train.plan import AMP


class ModelMethods:
    """Replaces a model's methods between the job's calls.

    Args:
        call: returns the context of a call of the job; see `TrainerJob.call`.
    """

    def __init__(self, loop: LoopJob, call: Callable[[], AbstractContextManager[None]]) -> None:
        self._loop = loop
        self._world = loop.world
        self._call = call
        self._methods = ExitStack()  # restores the model's methods
        self._depth = 0  # how many calls are under way

    @contextmanager
    def originals(self) -> Iterator[None]:
        """Give the model its own methods in the body, and afterwards those that run through the stages."""
        self._methods.close()
        self._depth += 1
        try:
            yield
        finally:
            self._depth -= 1
            if not self._depth and self._loop.is_split:
                methods = {
                    "forward": self._forward,
                    "generate": self._generate,
                    "save_pretrained": self._save_pretrained,
                }
                self._methods.enter_context(self._with_methods(methods))

    def _with_methods(self, methods: Mapping[str, Any]) -> AbstractContextManager[None]:
        """Replace those of these methods that the model has; each gets the model's own as its first argument."""
        replacements: dict[str, Any] = {}
        for name, method in methods.items():
            if hasattr(self._loop.model, name):
                original = getattr(self._loop.model, name)
                replacements[name] = wraps(original)(partial(method, original))
        return replaced(self._loop.model, **replacements)

    def evaluating(self) -> AbstractContextManager[None]:
        """Return the context of an evaluation, in which a whole model also runs in the precision of training."""
        return self._with_methods({} if self._loop.is_split else {"forward": self._forward})

    def _autocast(self) -> AbstractContextManager[Any]:
        dtype = AMP[self._loop.settings.amp]
        return torch.autocast(self._world.device.type, dtype=dtype, enabled=dtype is not None)

    def _forward(self, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        with self.originals(), self._autocast():
            if self._loop.is_split:
                result = self._loop.started.generation(args, kwargs, join_export=self._join_export, method=forward)
            else:
                result = forward(*args, **kwargs)
        return convert_to_fp32(result) if AMP[self._loop.settings.amp] else result

    def _generate(self, _: object, /, *args: Any, **kwargs: Any) -> Any:
        with self.originals(), self._autocast():
            with self._call():
                pass  # refuses a job that has ended, and follows the script's changes to the weights
            with logging_rank(self._world.rank):  # not in that call, since sampling must advance the random generators
                return self._loop.started.generation(args, kwargs, join_export=self._join_export)

    def _join_export(self) -> None:
        with self._call():
            self._loop.join_export()

    def _save_pretrained(self, _: object, /, save_directory: Any, is_main_process: bool = True, **options: Any) -> None:
        given = [name for name, value in options.items() if value is not None and name != "safe_serialization"]
        if given:
            raise UserError(f"save_pretrained({given[0]}=) of a model that is split into stages; leave it out")
        with self._call():
            self._loop.export(save_directory, processing_class=False)
