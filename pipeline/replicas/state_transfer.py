"""Fetch the state of another pipeline's replicas, and compare states without sending them."""

import json
from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor

from pipeline.core.peers import endpoint_in
from pipeline.errors import GroupBroken, PeerLost
from pipeline.models.checksums import checksum
from pipeline.replicas.elastic_group import ElasticGroup


class PulledState(NamedTuple):
    """Another pipeline's `state_dict` for all sections of a worker.

    Attributes:
        descriptions: the JSON values that the source has sent with each section.
        asked_at: when each section was requested.
    """

    tensors: dict[str, Tensor]
    values: dict[str, Any]
    descriptions: list[dict[str, Any]]
    asked_at: list[float]


def pull_state(group: ElasticGroup, source: int, address: str, now: Callable[[], float]) -> PulledState | str:
    """Return the state of pipeline `source`, or why it could not be fetched."""
    addresses = [endpoint_in(address, position) for position in range(len(group.endpoints))]
    if not all(addresses):
        return f"pipeline {source} is still starting"
    tensors: dict[str, Tensor] = {}
    values: dict[str, Any] = {}
    descriptions = []
    asked_at = []
    for endpoint, address_of_section in zip(group.endpoints, addresses, strict=True):
        asked_at.append(now())
        try:
            section_tensors, description = endpoint.p2p.pull_state(source, address_of_section)
        except GroupBroken:
            return f"pipeline {source} disconnected"
        except PeerLost as error:
            return str(error)
        # An entry that several sections have, such as a tied weight, is taken from the first section.
        tensors = section_tensors | tensors
        values = description["states"] | values
        descriptions.append(description)
    return PulledState(tensors, values, descriptions, asked_at)


def state_checksum(tensors: Mapping[str, Tensor], values: Mapping[str, Any]) -> int:
    """Return the checksum of a `state_dict`."""
    text = torch.tensor(list(json.dumps(values, sort_keys=True).encode()), dtype=torch.uint8, device="cpu")
    return checksum({**tensors, "": text})


def without_sync_keys(tensors: Mapping[str, Tensor], keys: Collection[str]) -> dict[str, Tensor]:
    """Return a state's tensors, without the tensors that the synchroniser keeps under these keys."""
    others = {}
    for name, tensor in tensors.items():
        numbered_key = name.rpartition(".")[2]
        if not name.startswith("sync.") or numbered_key.partition("-")[0] not in keys:
            others[name] = tensor
    return others
