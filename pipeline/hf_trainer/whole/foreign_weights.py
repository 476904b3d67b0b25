"""The values of the tensors that other stages own.

at the split     frozen values go to mapped files, which take no private memory
`fetch`          a value whose checksum is not its owner's is read from --init, or else sent by the owner
`show`, `hide`   put the values into the model's released tensors, and take them out again
"""

import os
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from pipeline.checkpointing.base_weights import BaseReader
from pipeline.cluster.json_collectives import gather_values
from pipeline.cluster.world import barrier
from pipeline.core.cgroups import available_memory
from pipeline.core.io.formatting import human_bytes
from pipeline.errors import UserError, first_line
from pipeline.export.final_weights import Weights, put_weights
from pipeline.hf_trainer.whole.checksums import Checksums
from pipeline.models.mapped.store import DIRECTORY_VARIABLE, SMALLEST_BYTES, host_store, store_directory
from pipeline.models.mapped.weights import map_in_place
from pipeline.models.origins import Origin
from pipeline.models.quantised import Attached, attached_tensors, entry_name, move_attached, quantised_layers, scales_of
from pipeline.models.replay.released import Released, give_value, release
from pipeline.models.replay.units import held_tensors, named_state
from pipeline.models.tensor_subclasses import flattened, is_wrapper, map_inner
from pipeline.stepped.job import SteppedJob
from pipeline.train.saving.gather import gather_weights

IN_MEMORY_BYTES = 256 << 20  # most that may be fetched without a disk; enough for most adapters

Store = Callable[[Tensor], Tensor]  # returns a value in the place where it is kept: a mapped file or host memory


class _Offer(NamedTuple):
    """What the owner of a tensor tells the other stages about it."""

    checksum: int
    size: int  # in bytes
    origin: str | None  # the `Origin` as JSON, if the tensor was read from --init


class ForeignWeights:
    """One rank's values of the other stages' tensors. Only `fetch` needs other ranks.

    A script may call its model in inference mode. The tensors made here outlive that call, and may be trained.
    """

    def __init__(self, loop: SteppedJob, checksums: Checksums) -> None:
        self._loop = loop
        self._model = loop.model
        self._checksums = checksums
        self._hidden: list[tuple[Tensor, Tensor]] = []  # a released tensor, and its value
        self._freed_scales: list[tuple[Attached, Tensor]] = []  # a scale and its value, until first shown
        self._shown: list[tuple[Tensor, str]] = []  # a tensor that has its value, and the location to release it with

    # --- on this rank alone

    def keep(self, tensors: Iterable[Tensor], *, with_trained: bool) -> None:
        """Keep the values of tensors that are about to be released. Without disk space, they are fetched later."""
        kept = {id(tensor): tensor for tensor in tensors if with_trained or not tensor.requires_grad}
        for attached in attached_tensors(self._model):
            if id(attached.parameter) in kept and not attached.tensor.is_meta:
                with suppress(OSError):  # if the error persists, `fetch` reports it
                    self._freed_scales.append((attached, _in_file(attached.tensor)))
        for tensor in kept.values():
            if not tensor.is_meta:
                with suppress(OSError):  # the next tensor may be in a file already
                    self._hidden.append((tensor, _in_file(tensor)))

    @torch.inference_mode(False)
    def show(self) -> None:
        """Give the released tensors the values that are known."""
        for tensor, value in self._hidden:
            if isinstance(tensor, Released):
                self._shown.append((tensor, tensor._location))
                give_value(tensor, value)
        for attached, value in self._freed_scales:
            attached.holder[attached.key] = value
        self._hidden = []
        self._freed_scales = []
        move_attached(self._model)

    @torch.inference_mode(False)
    def hide(self) -> None:
        """Release the shown tensors again, and keep their values where they are."""
        for tensor, _ in self._shown:
            value = map_inner(tensor, Tensor.detach) if is_wrapper(tensor) else tensor.data
            self._hidden.append((tensor, value))
        self._release_shown()

    @torch.inference_mode(False)
    def hide_in_files(self, *, with_trained: bool) -> None:
        """Release the shown tensors for training, which needs the memory of any value changed or moved to the GPU."""
        self.keep((tensor for tensor, _ in self._shown), with_trained=with_trained)
        self._release_shown()

    def _release_shown(self) -> None:
        for tensor, location in self._shown:
            release(tensor, location, self._loop.world.device)
        self._shown = []

    # --- with the other stages

    @torch.inference_mode(False)
    def fetch(self, *, receives: bool = True) -> str | None:
        """Update the hidden values, or return why this rank cannot. All stages of the pipeline call this method.

        Args:
            receives: whether this stage wants the others' values, or only gives its own.
        """
        world = self._loop.world
        group = world.pipeline_group()
        if group is None:
            return None
        try:
            owned, offers = self._exchange_offers()
        except UserError as error:
            return str(error)

        # Whatever fails on this rank, it takes part to the end, so that the stages can still save their weights.
        problem = None
        wanted: set[str] = set()
        values: Weights = {}
        store: Store = _in_file
        if receives:
            try:
                outdated = self._outdated(offers)
                store = _find_room([offer.size for offer in outdated.values()], workers=world.local_size)
                values = self._read_from_init(outdated, store)
                wanted = outdated.keys() - values.keys()
            except Exception as error:
                problem = self._describe(error)

        barrier(group, world.timeout_s)  # unlike a transfer, a barrier waits for a stage that is still reading
        for name, tensor in gather_weights(owned, world, wants=wanted.__contains__):
            if problem is not None:
                continue  # the owners continue to send
            try:
                values[name] = store(tensor)
            except Exception as error:
                problem = self._describe(error)
        if problem is not None or not receives:
            return problem
        return self._put(values)

    def _owned(self) -> Weights:
        owned = self._loop.local_weights()
        counters = self._loop.cut_plan.counters  # counters are in no state dict, but are released too
        for name, tensor in held_tensors(self._model):
            if name in counters and not tensor.is_meta:
                owned[name] = tensor
        return owned

    def _offers_of(self, owned: Weights) -> dict[str, _Offer]:
        origins = self._loop.origins()
        offers = {}
        for name, checksum in self._checksums.of(owned).items():
            origin = None
            if name in origins:
                origin = origins[name].to_json()
            offers[name] = _Offer(checksum, owned[name].nbytes, origin)
        return offers

    def _exchange_offers(self) -> tuple[Weights, dict[str, _Offer]]:
        """Return this stage's tensors and the others' offers. If any stage fails to offer, all raise `UserError`."""
        world = self._loop.world
        owned: Weights = {}
        local_offers: dict[str, _Offer] | UserError
        try:
            owned = self._owned()
            local_offers = self._offers_of(owned)
        except Exception as error:
            local_offers = UserError(self._describe(error))
        barrier(world.pipeline_group(), world.timeout_s)
        offers: dict[str, _Offer] = {}
        for stage_offers in gather_values(local_offers, world.pipeline_group()):
            for name, fields in stage_offers.items():
                if name not in owned:
                    offers.setdefault(name, _Offer(*fields))
        return owned, offers

    def _outdated(self, offers: Mapping[str, _Offer]) -> dict[str, _Offer]:
        """Return the offers whose values this rank does not have."""
        # This stage computes with its copies of frozen tied weights, so they stay as they are.
        current = {name for entries in _entries_by_tensor(self._model) for name in entries}
        self.show()
        try:
            for entries in _entries_by_tensor(self._model):
                if self._is_as_offered(entries, offers):
                    current.update(entries)
        finally:
            self.hide()
        return {name: offer for name, offer in offers.items() if name not in current}

    def _is_as_offered(self, entries: Weights, offers: Mapping[str, _Offer]) -> bool:
        if any(name not in offers or tensor.is_meta for name, tensor in entries.items()):
            return False
        return all(offers[name].checksum == checksum for name, checksum in self._checksums.of(entries).items())

    def _read_from_init(self, offers: Mapping[str, _Offer], store: Store) -> Weights:
        """Return the offered frozen weights that this host's --init has unchanged."""
        reader = BaseReader(self._loop.settings.init)
        values: Weights = {}
        for name, offer in offers.items():
            if offer.origin is None:
                continue
            try:
                by_key, _ = reader.read(name, Origin.from_json(offer.origin), self._loop.world.device)
            except UserError:  # the files are gone or have changed, so the owner sends it
                continue
            entries = {entry_name(name, key): store(tensor) for key, tensor in by_key.items()}
            if self._is_as_offered(entries, offers):
                values |= entries
        return values

    def _put(self, values: Weights) -> str | None:
        """Make `values` the hidden values of their tensors; return the problem if any tensor still has no value."""
        model = self._model
        local_ids = {id(tensor) for _, tensor in held_tensors(model) if not tensor.is_meta}
        locations = {id(tensor): tensor._location for _, tensor in held_tensors(model) if isinstance(tensor, Released)}
        self.show()
        problem = None
        try:
            put_weights(model, values)
        except Exception as error:  # as in `fetch`; tensors that already have values must be released again
            problem = self._describe(error)
        shown = {}
        for name, tensor in held_tensors(model):  # `put_weights` may have filled a buffer that was None
            if isinstance(tensor, Released) and name in values and problem is None:  # a counter
                give_value(tensor, values[name])
            if id(tensor) not in local_ids and not tensor.is_meta:
                shown[id(tensor)] = (tensor, locations.get(id(tensor), f"{name} is on another stage"))
        for attached in attached_tensors(model):
            if id(attached.parameter) in shown and not attached.is_alias:
                map_in_place(attached.tensor)  # `put_weights` copies the scales
        missing = next((name for name, tensor in named_state(model) if tensor.is_meta), None)
        self._shown = list(shown.values())
        self.hide()
        if problem is None and missing is not None:
            problem = f"no stage has {missing} in its state dict"
        return problem

    def _describe(self, error: Exception) -> str:
        world = self._loop.world
        rank = f"rank {world.rank} on {world.host}"
        if isinstance(error, MemoryError | torch.OutOfMemoryError):
            return f"{rank} does not have enough memory ({first_line(error)})"
        if not isinstance(error, OSError):
            return f"{rank} failed with {type(error).__name__} ({first_line(error)})"
        directory = store_directory(os.environ)
        return (
            f"{rank} cannot write weights to {directory} ({first_line(error)}; "
            f"set {DIRECTORY_VARIABLE} to use another directory)"
        )


def _entries_by_tensor(model: nn.Module) -> list[Weights]:
    """Return the state of each tensor that has a value: that value or its inner tensors, and any scales."""
    layers = {f"{path}weight": layer for path, layer in quantised_layers(model)}
    all_entries = []
    for name, tensor in named_state(model):
        if not tensor.is_meta:
            scales = {entry_name(name, key): scale for key, scale in scales_of(layers.get(name)).items()}
            all_entries.append(flattened({name: tensor}) | scales)
    return all_entries


def _in_file(tensor: Tensor) -> Tensor:
    """Return a tensor's value in a mapped file, unless it is small; raises `OSError`."""
    if is_wrapper(tensor):
        return map_inner(tensor, _in_file)
    if tensor.layout is not torch.strided or tensor.nbytes < SMALLEST_BYTES:
        return tensor.data.to("cpu", copy=True)  # a view would keep all of a larger buffer alive
    return host_store().map(tensor.data.cpu())


def _find_room(sizes: list[int], *, workers: int) -> Store:
    """Return how each of a host's `workers` can store tensors of these sizes; raises `OSError` or `MemoryError`."""
    store: Store = _in_file
    file_bytes = sum(size for size in sizes if size >= SMALLEST_BYTES)
    try:
        if file_bytes:
            host_store().check_space(2 * file_bytes)  # leave space for the script to save the weights on this disk
    except OSError as error:
        if file_bytes > IN_MEMORY_BYTES:
            raise
        host_store().warn_of(error)
        store = Tensor.cpu
        file_bytes = 0
    private_bytes = sum(sizes) - file_bytes
    in_transit_bytes = 2 * max(sizes, default=0)  # the tensor that has been written, and the next one
    needed_bytes = workers * (private_bytes + in_transit_bytes)
    available_bytes = available_memory()
    if needed_bytes > available_bytes:
        raise MemoryError(f"{human_bytes(needed_bytes)} are needed, and {human_bytes(available_bytes)} available")
    np.empty(private_bytes + in_transit_bytes, dtype=np.uint8)  # only an allocation shows the process's limits
    return store
