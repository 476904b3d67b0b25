"""Saving and uploading a whole model, on all ranks or on any of them.

transformers writes on rank 0 only, and another rank would then load files that are not there. Nor can that rank simply
wait: the main rank may save elsewhere, or not at all. So the main rank announces what it saves:

    main rank      "begun" ── write ── "done"
    other ranks    wait briefly for "begun", then for "done"; write as well if a message or the files are missing

No write is a collective, so a barrier or an exit may follow it. Files get their names only when they are complete.
"""

import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial, wraps
from pathlib import Path
from typing import Any

import torch
import transformers
from huggingface_hub import CommitInfo
from torch import nn
from torch.utils.dlpack import from_dlpack
from transformers.utils.hub import PushToHubMixin

from pipeline.cluster.world import World
from pipeline.core import patches
from pipeline.core.log import get_logger
from pipeline.core.signatures import signature_of
from pipeline.export.formats import export_model, saving_on_this_rank
from pipeline.frontend.own_module import replaced
from pipeline.hf_trainer.whole.save_directory import (
    SaveMark,
    has_weights_since,
    locked,
    mark_of,
    sees_save,
    staging_for,
)
from pipeline.settings import Settings
from pipeline.stepped.optional_calls import Board, MainRankCalls, NumberedCall
from pipeline.unchanged.trainer_program import is_trainer_program

logger = get_logger(__name__)

SAVE_PATIENCE_S = 2.0  # how long to wait for the main rank to begin the same save
UPLOAD_PATIENCE_S = 30.0  # longer, since two uploads to one repository may conflict
# How long to wait for the main rank to finish a save or an upload. An elastic job, which may lose it, uses --timeout.
WRITE_TIMEOUT_S = 6 * 3600.0


class Saving:
    """One rank's saves between the calls of a Trainer.

    Attributes:
        has_saved: whether a model has been saved since the last training, as far as this rank knows.
        is_writing: whether this rank is inside a save or an upload, which the others may be waiting for.
    """

    def __init__(self, world: World, settings: Settings) -> None:
        self._world = world
        self._settings = settings
        self._calls = MainRankCalls(Board.of_job(world))
        self._whole_since = 0.0  # time at which the first period began
        self._write_timeout_s = world.timeout_s if settings.elastic else WRITE_TIMEOUT_S
        self.is_writing = False
        self.has_saved = False

    def begin_period(self, job_token: str, *, is_main: bool) -> None:
        """Forget earlier saves, which may have had other weights. All ranks call this after each Trainer call."""
        self._calls.begin_period(job_token, is_main=is_main)
        if not self._whole_since:
            self._whole_since = time.time()

    # --- what scripts call

    @contextmanager
    def for_all_models(self) -> Iterator[None]:
        """Replace the libraries' saving methods in the body, which covers merged, copied and reloaded models too."""
        replacements: list[tuple[type, str, Callable[..., Any]]] = [
            (transformers.PreTrainedModel, "save_pretrained", self.save_pretrained),
            (PushToHubMixin, "push_to_hub", self._push_to_hub),
        ]
        if "peft" in sys.modules:
            replacements.append((sys.modules["peft"].PeftModel, "save_pretrained", self.save_pretrained))
        with ExitStack() as stack:
            for owner, name, replacement in replacements:
                method = _as_method(replacement, patches.SAVING.original(owner, name))
                stack.enter_context(patches.SAVING.applied(owner, **{name: method}))
            yield

    def export(self, model: nn.Module, path: Path, *, more_files: Callable[[Path], None] | None = None) -> None:
        """Write a model as `Result.export` does.

        Args:
            more_files: writes the rest of a Trainer's directory, which only the main rank's host needs.
        """
        path = path.expanduser()
        directory = path.parent if path.suffix == ".safetensors" else path

        def write() -> None:
            with ExitStack() as stack:
                stack.enter_context(_separate_storages(model))
                target = path
                # An export sets aside the weights that it finds, such as the merged model next to this adapter.
                # An unchanged program keeps weights from before the job too, as under the stock class.
                kept_since = 0.0 if is_trainer_program() else self._whole_since
                if path == directory and has_weights_since(directory, kept_since):
                    target = Path(stack.enter_context(staging_for(directory)))
                export_model(model, {}, target, init=self._settings.init)
            logger.info("exported %s on %s", path, self._world.host)
            if more_files is not None:
                with staging_for(directory) as staging:
                    more_files(Path(staging))

        self._save(directory, f"export {path.name}", write, on_every_host=more_files is None)

    def write_files(self, directory: Path, write_to: Callable[[Path], None]) -> None:
        """Fill a Trainer's directory, which only the main rank's host needs."""

        def write() -> None:
            with staging_for(directory) as staging:
                write_to(Path(staging))

        self._save(directory, "a Trainer's files", write, on_every_host=False)

    def save_pretrained(self, model: nn.Module, stock: Callable[..., Any], /, *args: Any, **kwargs: Any) -> None:
        """Stand in for `stock`, which is a model's `save_pretrained`."""
        options = named_arguments(stock, args, kwargs)
        directory = Path(options.pop("save_directory"))
        if self.is_writing or directory.is_file():  # the libraries handle a path to a file themselves
            with saving_on_this_rank(model), _separate_storages(model):
                stock(*args, **kwargs)
            return
        may_write = options.pop("is_main_process", True)
        plain_options = {name: value for name, value in options.items() if isinstance(value, str | int | list)}
        if not self._calls.is_main:
            options.pop("push_to_hub", None)

        def write() -> None:
            if not may_write:
                return
            with saving_on_this_rank(model), _separate_storages(model):
                if options.get("push_to_hub"):  # write in place, so that the files stay if the upload fails
                    stock(str(directory), **options)
                else:
                    with staging_for(directory) as staging:
                        stock(staging, **options)

        self._save(directory, f"{type(model).__name__} {plain_options}", write, on_every_host=True)

    def _push_to_hub(self, owner: Any, stock: Callable[..., Any], /, repo_id: str, *args: Any, **kwargs: Any) -> Any:
        """Upload once for all ranks that call this method, and return the commit on each rank."""
        call = self._calls.next_call(f"upload {type(owner).__name__} {repo_id} {kwargs.get('revision')}")
        fields = None
        if not self._calls.is_main and self._calls.main_begins(call, UPLOAD_PATIENCE_S):
            fields = self._calls.result_of_main(call, self._write_timeout_s)
            if fields is not None:
                return CommitInfo(**fields)
        self._calls.begin(call)
        try:
            with replaced(self, is_writing=True):
                commit = stock(repo_id, *args, **kwargs)
            if isinstance(commit, CommitInfo):
                names = signature_of(commit.__init__).parameters  # type: ignore[misc]
                fields = {name: getattr(commit, name) for name in names}
            return commit
        finally:
            self._calls.finish(call, fields)

    # --- who writes

    def _save(self, directory: Path, what: str, write: Callable[[], None], *, on_every_host: bool) -> None:
        if self.is_writing:  # the save goes into the private directory of an upload
            write()
            return
        call = self._calls.next_call(f"{what} {os.path.normpath(directory)}")
        with replaced(self, is_writing=True):
            if self._calls.is_main:
                self._write_as_main(call, directory, write)
            else:
                self._write_unless_main_does(call, directory, write, on_every_host=on_every_host)
        self.has_saved = True

    def _write_as_main(self, call: NumberedCall, directory: Path, write: Callable[[], None]) -> None:
        mark = None
        self._calls.begin(call)
        try:
            with locked(directory):
                write()
                mark = mark_of(directory, self._world.host)
        finally:
            self._calls.finish(call, mark)

    def _write_unless_main_does(
        self, call: NumberedCall, directory: Path, write: Callable[[], None], *, on_every_host: bool
    ) -> None:
        if not self._calls.main_begins(call, SAVE_PATIENCE_S):
            with locked(directory):
                if not self._calls.main_begins(call, 0.0):  # if the main rank begins now, its files replace this rank's
                    write()
                    return
        mark = self._wait_for_main(call)
        if mark is None or (on_every_host and not sees_save(directory, self._world.host, SaveMark(*mark))):
            with locked(directory):
                write()

    def _wait_for_main(self, call: NumberedCall) -> Any:
        """Return the `SaveMark` of the main rank's save once it is done; None if it has failed.

        A finished save may be an earlier one, which the main rank made alone. That rank then soon begins another.
        """
        while self._calls.result_of_main(call, 0.0):
            if not self._calls.main_begins(call.following, SAVE_PATIENCE_S):
                break
            call = call.following
        return self._calls.result_of_main(call, self._write_timeout_s)


def named_arguments(save: Callable[..., Any], args: Any, kwargs: Any) -> dict[str, Any]:
    """Return the arguments of a `save_pretrained` by name. An override may have another name for the directory."""
    names = ["save_directory", *list(signature_of(save).parameters)[1:]]
    return dict(zip(names, args, strict=False)) | dict(kwargs)


def _as_method(replacement: Callable[..., Any], stock: Any) -> Callable[..., Any]:
    @wraps(stock)
    def method(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        return replacement(self, partial(stock, self), *args, **kwargs)

    return method


@contextmanager
def _separate_storages(model: nn.Module) -> Iterator[None]:
    """Give each parameter in a stage's flat buffer a storage of its own in the body, in host memory.

    The libraries would copy all those parameters on their device, and count the whole buffer towards a shard's size.
    """
    with ExitStack() as undo:
        for parameter in model.parameters():
            if type(parameter) is not nn.Parameter or parameter.is_meta or parameter.layout is not torch.strided:
                continue
            may_be_trained = parameter.dtype.itemsize > 1  # the script may have frozen the parameter since training
            if may_be_trained and parameter.untyped_storage().nbytes() > parameter.nbytes:
                undo.callback(setattr, parameter, "data", parameter.data)
                parameter.data = from_dlpack(parameter.data.cpu())  # on a CPU, this is the same memory
        yield
