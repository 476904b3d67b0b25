"""Cluster files: the hosts of a job and how many processes each may run.

nodes:
  - host: w0            # a name or an address; `localhost` is this machine
    servers: 1          # optional, default 0
    workers: 8
    chief: true         # exactly one node
    address: 10.0.0.4   # optional: where to reach the host, if its name does not resolve to that
    interface: eth1     # optional: the interface whose address the host advertises
    tunnel: wg0         # optional: the same for an encrypted interface, to which MPI, Gloo and NCCL are then bound
    user: alice         # optional, for ssh
    port: 2222          # optional, for ssh
    gpus: 8             # optional: the GPU count, to check layouts; or, for `heturun plan`, a list:
                        #   [{name: V100, memory_gb: 16, speed: 1.5}, ...]
    env: {CUDA_VISIBLE_DEVICES: '2,3'}  # optional: variables for this host, which override those below
  - {host: w1, workers: 8}
env:                    # optional: variables for every process, exactly as typed
  NCCL_DEBUG: WARN

A hostfile, as for DeepSpeed or Horovod, has one line of `[USER@]HOST slots=N` per host; the first host is the chief.
"""

import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

from pipeline.compat.hostfile import parse_entry
from pipeline.core.extra_arguments import USER_ARGS
from pipeline.core.io.safe_parse import parse_yaml
from pipeline.core.io.text_files import content_lines, read_text
from pipeline.core.limits import (
    MAX_ENV_CHARACTERS,
    MAX_PROCESSES_PER_HOST,
    MAX_WORKERS,
    MAX_YAML_BYTES,
    quoted,
    shorten,
)
from pipeline.errors import UserError
from pipeline.placement import HostLimits

MAX_GPUS = MAX_PROCESSES_PER_HOST
EXAMPLE = "{name: V100, memory_gb: 16, speed: 1.5}"
_FIRST_LINE = re.compile(r"^[ \t]*([^#\s][^#\n]*)", re.MULTILINE)
_HOST_START = re.compile(r"\w|\[[\w:.%]+\]")
_YAML_KEY = re.compile(r":(\s|$)")
_SLOTS_LINE = re.compile(r"\s*\S+\s+slots\s*=\s*[0-9]+(\s+max[_-]slots\s*=\s*[0-9]+)?")


class GpuSpec(NamedTuple):
    """A GPU in the cluster file. `speed` is relative to the profiled device; None means not given."""

    name: str = ""
    memory_gb: float | None = None
    speed: float | None = None


def parse_gpus(value: object, key: str) -> tuple[GpuSpec, ...]:
    """Parse `gpus:`, which is a count or a list such as [{name: V100, memory_gb: 16, speed: 1.5}].

    Raises:
        UserError: the value is neither a count nor such a list.
    """
    if isinstance(value, list) and len(value) <= MAX_GPUS:
        return tuple(_gpu(entry, f"{key}[{number}]") for number, entry in enumerate(value))
    if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value <= MAX_GPUS:
        raise UserError(
            f"{key}: expected a whole number from 0 to {MAX_GPUS}, or a list of GPUs, found {quoted(value)}; correct it"
        )
    return (GpuSpec(),) * value


def _gpu(value: object, key: str) -> GpuSpec:
    if not isinstance(value, dict) or not all(name in GpuSpec._fields for name in value):
        raise UserError(
            f"{key}: expected {', '.join(GpuSpec._fields)}, found {quoted(value)}; write, for example, {EXAMPLE}"
        )
    for name in ("memory_gb", "speed"):
        number = value.get(name, 1)
        if isinstance(number, bool) or not isinstance(number, int | float) or not 0 < number < float("inf"):
            raise UserError(
                f"{key}.{name}: expected a number above 0, found {quoted(number)}; write, for example, {EXAMPLE}"
            )
    return GpuSpec(**{**value, "name": str(value.get("name", ""))})


LOCAL = "localhost"


@dataclass(frozen=True, kw_only=True)
class Node:
    """One host of the cluster."""

    host: str
    servers: int = 0
    workers: int = 0
    chief: bool = False
    address: str | None = None
    interface: str | None = None
    user: str | None = None
    port: int | None = None
    cards: tuple[GpuSpec, ...] | None = None
    tunnel: str | None = None  # an encrypted interface; if set, `interface` has the same value
    # Overrides the cluster's variables; may hold secrets.
    env: Mapping[str, str] = field(default_factory=dict, hash=False, repr=False)

    @property
    def gpus(self) -> int | None:
        """The number of GPUs, if the cluster file gives it."""
        return None if self.cards is None else len(self.cards)


@dataclass(frozen=True)
class Cluster:
    """The hosts in the order of the file, and variables for every process."""

    nodes: tuple[Node, ...]
    env: Mapping[str, str] = field(default_factory=dict)
    from_file: bool = True  # False if the cluster comes from -w and -s

    @property
    def limits(self) -> dict[str, HostLimits]:
        """The worker and GPU limits of each host."""
        raised = "set its workers to" if self.from_file else "use -w"
        return {node.host: HostLimits(node.workers, node.gpus, raised) for node in self.nodes}

    @property
    def chief(self) -> Node:
        return next(node for node in self.nodes if node.chief)

    @property
    def servers(self) -> int:
        return sum(node.servers for node in self.nodes)

    @property
    def workers(self) -> int:
        return sum(node.workers for node in self.nodes)

    def node(self, host: str) -> Node:
        return next(node for node in self.nodes if node.host == host)

    def overridden_by(self, names: Collection[str]) -> Cluster:
        """Return the cluster without these variables in its nodes' `env`, since --env sets them for all hosts."""
        nodes = []
        for node in self.nodes:
            nodes.append(replace(node, env={name: value for name, value in node.env.items() if name not in names}))
        return replace(self, nodes=tuple(nodes))


def this_machine(*, workers: int, servers: int) -> Cluster:
    """Return the single-host cluster that `-w` and `-s` describe."""
    return Cluster((Node(host=LOCAL, workers=workers, servers=servers, chief=True),), from_file=False)


def load_cluster(path: Path) -> Cluster:
    """Read and validate a cluster file or a hostfile.

    Raises:
        UserError: one line with the file, the key, the problem and the remedy.
    """
    text = read_text(
        path, remedy="run heturun init to create config/local.yml, or pass -w N instead", limit=MAX_YAML_BYTES
    )
    try:
        return parse_cluster(_hostfile_values(text) if _is_hostfile(text) else _yaml_values(text))
    except UserError as error:
        raise UserError(f"{path}: {error}") from None
    except ValueError as error:
        raise UserError(f"{path}: {error}; correct it, using config/local.yml as an example") from None


def _is_hostfile(text: str) -> bool:
    """Return whether a file begins with a host's name, and not with a key or other syntax of YAML."""
    first = _FIRST_LINE.search(text)
    return first is not None and _HOST_START.match(first[1]) is not None and _YAML_KEY.search(first[1]) is None


def _hostfile_values(text: str) -> dict[str, Any]:
    """Return the values of the cluster file that a hostfile stands for."""
    nodes: list[dict[str, Any]] = []
    for number, line in content_lines(text):
        entry = parse_entry(line)
        # Launchers disagree on what the other forms mean, such as a bare HOST or HOST:4.
        if entry is None or entry.suffix is not None or not entry.slots or not _SLOTS_LINE.fullmatch(line):
            raise UserError(
                f"line {number}: expected [USER@]HOST slots=N, found {quoted(line)}; write, for example, "
                "w0 slots=8, or use a cluster file such as config/local.yml"
            )
        user, _, host = entry.host.rpartition("@")
        node = {"host": host, "workers": entry.slots, "chief": not nodes}
        if user:
            node["user"] = user
        nodes.append(node)
    return {"nodes": nodes}


def _yaml_values(text: str) -> object:
    values = parse_yaml(text)
    if isinstance(values, dict):
        _keep_variables_as_typed(values, parse_yaml(text, as_text=True))
    return values


def _keep_variables_as_typed(values: dict[Any, Any], typed: dict[Any, Any]) -> None:
    """Put the typed text into each `env` (3.10 is not 3.1), except for booleans, which are rejected later."""
    owners = [(values, typed)]
    if isinstance(values.get("nodes"), list):
        owners += zip(values["nodes"], typed["nodes"], strict=True)
    for owner, typed_owner in owners:
        if isinstance(owner, dict) and isinstance(parsed := owner.get("env"), dict):
            texts = typed_owner["env"].items()
            owner["env"] = {name: parsed[name] if isinstance(parsed.get(name), bool) else text for name, text in texts}


def parse_cluster(values: object) -> Cluster:
    """Validate the parsed YAML of a cluster file; a `UserError` does not include the file name."""
    if not isinstance(values, dict):
        raise UserError(f"expected `nodes:` with a list of hosts, found {_describe(values)}; see config/local.yml")
    _check_keys(values, ("nodes", "env"), "top-level key")
    nodes = values.get("nodes")
    if not isinstance(nodes, list) or not nodes:
        raise UserError(
            f"nodes: expected a list of hosts, found {_describe(nodes)}; add `- {{host: localhost, workers: 4}}`"
        )
    hosts = tuple(_node(entry, f"nodes[{i}]") for i, entry in enumerate(nodes))
    cluster = Cluster(hosts, _environment(values.get("env")))
    _check_hosts(cluster)
    return cluster


def _node(entry: object, where: str) -> Node:
    if not isinstance(entry, dict):
        raise UserError(
            f"{where}: expected a mapping such as {{host: w0, workers: 8}}, found {_describe(entry)}; correct it"
        )
    _check_keys(entry, tuple(_CHECKS), f"{where}: key")
    if "host" not in entry:
        raise UserError(f"{where}.host: missing; add the host's name, e.g. host: localhost")
    checked = {key: _CHECKS[key](value, f"{where}.{key}") for key, value in entry.items()}
    if "tunnel" in checked and checked.setdefault("interface", checked["tunnel"]) != checked["tunnel"]:
        raise UserError(
            f"{where}: interface {checked['interface']} conflicts with tunnel {checked['tunnel']}; remove `interface`"
        )
    return Node(**{"cards" if key == "gpus" else key: value for key, value in checked.items()})


def _check_hosts(cluster: Cluster) -> None:
    names = [node.host for node in cluster.nodes]
    first = dict[str, int]()
    for i, name in enumerate(names):
        if first.setdefault(name, i) != i:
            raise UserError(f"nodes[{i}].host: {name} is listed twice; write each host once, with all its workers")
    chiefs = [node.host for node in cluster.nodes if node.chief]
    if not chiefs:
        raise UserError(f"nodes: no chief host is set; add `chief: true` to one of {shorten(', '.join(names), 200)}")
    if len(chiefs) > 1:
        raise UserError(
            f"nodes: {len(chiefs)} chiefs ({shorten(', '.join(chiefs), 200)}); keep `chief: true` on only one of them"
        )
    for i, node in enumerate(cluster.nodes):
        if not (node.workers or node.servers or node.chief):
            raise UserError(f"nodes[{i}].workers: {node.host} has no workers; set it to 1 or more, or remove the host")
    for what, number in (("workers", cluster.workers), ("servers", cluster.servers)):
        if number > MAX_WORKERS:
            raise UserError(f"nodes: {number:,} {what} in total, which exceeds the limit of {MAX_WORKERS:,}; use fewer")
    if cluster.workers == 0:
        raise UserError("nodes: zero workers in total; add, for example, `workers: 4` to a host")


def _check_keys(mapping: Mapping[object, object], keys: tuple[str, ...], what: str) -> None:
    for key in mapping:
        if key not in keys:
            raise UserError(f"{what} {quoted(key)} is unknown; choose from {', '.join(keys)}")


def _environment(value: object) -> dict[str, str]:
    if value is None:
        return {}
    if not isinstance(value, dict):
        raise UserError(
            f"env: expected a mapping, found {_describe(value)}; write, for example, env: {{NCCL_DEBUG: WARN}}"
        )
    return {_variable(name): _value(name, content) for name, content in value.items()}


def _node_environment(value: object, key: str) -> dict[str, str]:
    try:
        variables = _environment(value)
    except UserError as error:
        raise UserError(f"{key.removesuffix('env')}{error}") from None
    if USER_ARGS in variables:
        raise UserError(f"{key}.{USER_ARGS}: all hosts need the same options; move it to the top-level env:")
    return variables


def _variable(name: object) -> str:
    if not isinstance(name, str) or re.fullmatch(r"[A-Za-z_][A-Za-z0-9_]*", name) is None:
        raise UserError(f"env: {quoted(name)} is not a valid variable name; use letters, digits and _")
    return name


def _value(name: object, content: object) -> str:
    if isinstance(content, bool) or not isinstance(content, str | int | float):
        raise UserError(f"env.{name}: expected text or a number, found {_describe(content)}; put it in quotes")
    if len(str(content)) > MAX_ENV_CHARACTERS or "\0" in str(content):
        raise UserError(f"env.{name}: the value must not exceed {MAX_ENV_CHARACTERS:,} characters or contain NUL bytes")
    return str(content)


def _name(value: object, key: str) -> str:
    """Validate a host, user or interface name: ssh and mpirun must not be able to read it as an option or split it."""
    if not isinstance(value, str) or not value:
        raise UserError(f"{key}: expected text, found {_describe(value)}; put it in quotes")
    if re.fullmatch(r"[A-Za-z0-9_.:%@+-]{1,255}", value) is None or value.startswith("-"):
        raise UserError(f"{key}: {quoted(value)} is not a valid name or address; use letters, digits and . : _ - only")
    return value


def _number(smallest: int, largest: int) -> Callable[[object, str], int]:
    def check(value: object, key: str) -> int:
        if isinstance(value, bool) or not isinstance(value, int) or not smallest <= value <= largest:
            raise UserError(
                f"{key}: expected a whole number from {smallest} to {largest}, found {_describe(value)}; correct it"
            )
        return value

    return check


def _boolean(value: object, key: str) -> bool:
    if not isinstance(value, bool):
        raise UserError(f"{key}: expected true or false, found {_describe(value)}; write one of them, without quotes")
    return value


def _describe(value: object) -> str:
    if value is None:
        return "nothing"
    if isinstance(value, dict | list):
        return "a list" if isinstance(value, list) else "a mapping"
    return quoted(value)


_CHECKS: dict[str, Callable[[object, str], Any]] = {
    "host": _name,
    "servers": _number(0, MAX_PROCESSES_PER_HOST),
    "workers": _number(0, MAX_PROCESSES_PER_HOST),
    "chief": _boolean,
    "address": _name,
    "interface": _name,
    "tunnel": _name,
    "user": _name,
    "port": _number(1, 65535),
    "gpus": parse_gpus,
    "env": _node_environment,
}
