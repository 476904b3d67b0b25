"""Local SGD for a custom training loop: a torch optimiser that averages the model every few steps.

    optimizer = get_distributed_optimizer("local_sgd", torch.optim.SGD(...), rank, world_size, None, {"local_steps": 3})

    step                            1 2 3 4 5 6 7 8 9 ...     local_steps 3, initial_steps 4
    no initial steps                . . A . . A . . A         A   average all models
    initially multiple_processes    A A A A . A . . A         C   copy the model of the leader, the lowest rank
    initially single_process        . . . C . A . . A
    hierarchical, every 2nd global  . . n . . A . . n         n   average within each node

All models start as a copy of the leader's (Lin, Stich, Patel, Jaggi: Don't Use Large Mini-Batches, Use Local SGD,
arXiv:1808.07217). An outer optimiser can be applied to the average: SlowMo (Wang, Tantia, Ballas, Rabbat,
arXiv:1910.00643) or DiLoCo's Nesterov step (Douillard et al., arXiv:2311.08105).
"""

import socket
import zlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import product
from types import MappingProxyType
from typing import Any, override

import torch
import torch.distributed as dist
from torch import Tensor

from pipeline.compat.collectives import AveragingGroup, connect, make_averaging_group
from pipeline.errors import UserError
from pipeline.stage.optim.state import is_momentum, reset
from pipeline.sync.model_averaging.local_sgd import LocalSteps
from pipeline.sync.model_averaging.outer_optimizers import DiLoCo, OuterRule, SlowMo

OPT_OUT = "allow_data_parallelism"  # a param group that sets this to False is stepped, but never averaged or copied
INITIAL_STEP_METHODS = ("single_process", "multiple_processes")
MOMENTUM_POLICIES = ("keep", "average", "reset")
_SHARED_ARGUMENTS = frozenset(
    {"initial_steps", "initial_step_method", "init_step_method", "momentum", "buffers"}
    | {"slowmo_beta", "slowmo_alpha", "outer_learning_rate", "outer_momentum"}
)
ALGORITHMS: Mapping[str, frozenset[str]] = MappingProxyType(  # algorithm -> allowed keys of arg_dict
    {
        "local_sgd": _SHARED_ARGUMENTS | {"local_steps"},
        "post_local_sgd": _SHARED_ARGUMENTS | {"local_steps"},
        "hierarchical_local_sgd": _SHARED_ARGUMENTS | {"local_sync_freq", "global_sync_freq", "node_size", "node_id"},
    }
)


def get_distributed_optimizer(
    alg: str,
    local_optimizer: torch.optim.Optimizer,
    rank: int,
    world_size: int,
    group: Sequence[int] | dist.ProcessGroup | None = None,
    arg_dict: Mapping[str, Any] | None = None,
) -> LocalSGD:
    """Wrap a torch optimiser so that its `step` also averages the model across processes periodically.

    This is a collective call: every process of the group makes it at the same point, after moving its model to its
    device. The leader's parameters are broadcast before it returns. A param group with `allow_data_parallelism: False`
    stays local to each process.

    Args:
        alg: "local_sgd", its synonym "post_local_sgd", or "hierarchical_local_sgd".
        local_optimizer: any torch optimiser; it stays available as `.local_optimizer`.
        rank: the rank of this process.
        world_size: the number of processes in the group.
        group: a list of ranks, a process group, or None for all processes.
        arg_dict: any of the following, with defaults in parentheses.
            local_steps (4): steps between two averages.
            initial_steps (0): steps before local SGD starts; they count towards the step counter.
            initial_step_method: also spelt init_step_method. "single_process" (the default) copies the leader's model
                after the last initial step; "multiple_processes" averages after each initial step.
            momentum ("keep"): what happens to parameter-shaped optimiser state at an average: "keep", "average" (where
            the leader's model is copied, so is its state), or "reset", which also zeroes step counts.
            buffers: tensors to average with the parameters, such as `model.buffers()`; integers are only copied.
            slowmo_beta (0.5), slowmo_alpha (1): giving either enables SlowMo.
            outer_learning_rate (0.7), outer_momentum (0.9): giving either enables DiLoCo's outer step.
            local_sync_freq (4): hierarchical only; steps between two averages within a node.
            global_sync_freq (4): hierarchical only; every N-th average spans all nodes.
            node_size: hierarchical only; each run of this many consecutive ranks is a node.
            node_id: hierarchical only; processes with equal values form a node. By default a node is a host.

    Raises:
        UserError: a ValueError; the algorithm is unknown, a value is out of range, or the processes disagree.
        PeerLost: a process of the group did not arrive within the process group's timeout.
    """
    if alg not in ALGORITHMS:
        raise UserError(f"unknown algorithm {alg!r}; choose from {', '.join(ALGORITHMS)}")
    if not isinstance(local_optimizer, torch.optim.Optimizer):
        raise UserError(f"local_optimizer must be a torch.optim.Optimizer, not a {type(local_optimizer).__name__}")
    arguments = _known_arguments(alg, arg_dict or {})
    peers = make_averaging_group(rank, world_size, group)
    return LocalSGD(local_optimizer, peers, _schedule(alg, arguments), arguments)


class LocalSGD(torch.optim.Optimizer):
    """Optimiser that steps a local optimiser and periodically averages parameters; see `get_distributed_optimizer`.

    Param groups, state, defaults and hooks are those of the local optimiser, so a learning-rate scheduler can be bound
    to either. All processes must call `step` equally often; under a GradScaler, a step that one process skips still
    counts on every process.

    `state_dict` adds the step counter and the settings to the local optimiser's. Loading ignores rank, world_size and
    group, so any process can load the state of any other.
    """

    _step_supports_amp_scaling = True  # a GradScaler calls `step` even where a gradient overflowed

    def __init__(
        self,
        local_optimizer: torch.optim.Optimizer,
        peers: AveragingGroup,
        schedule: LocalSteps,
        arguments: Mapping[str, Any],
    ) -> None:
        # No super().__init__(): it would make param groups and hooks of its own.
        self.local_optimizer = local_optimizer
        self.step_counter = 0
        self._group = peers
        self._schedule = schedule
        self._momentum = _choice(arguments, "momentum", MOMENTUM_POLICIES)
        self._buffers = tuple(arguments.get("buffers", ()))
        self._outer = _outer_rule(arguments)
        self._momentum_names: tuple[str, ...] = ()
        peers.check_devices([*self._shared(), *self._buffers])
        summaries = peers.gather(self._config_summary(arguments), self._device())
        _check_agreement(peers.ranks, summaries)
        self._node_group = (
            _node_group(peers, [summary["node"] for summary in summaries], arguments) if schedule.host_steps else peers
        )
        self._group.copy_from_leader([*self._shared(), *self._buffers], "the leader's initial model")
        self._anchors: list[Tensor] = []  # x_prev and u of the outer step, taken at the first step
        self._velocities: list[Tensor] = []

    def __getattr__(self, name: str) -> Any:
        if name == "local_optimizer":
            raise AttributeError(name)
        return getattr(self.local_optimizer, name)

    @override
    def __reduce__(self) -> str:
        raise TypeError("a distributed optimizer cannot be pickled or copied; save optimizer.state_dict() instead")

    @property
    def rank(self) -> int:
        return self._group.rank

    @property
    def world_size(self) -> int:
        return len(self._group.ranks)

    @property
    def group(self) -> list[int]:
        return list(self._group.ranks)

    @property
    def local_steps(self) -> int:
        """Steps between two averages of the whole group."""
        return self._schedule.local_steps

    @property
    def initial_steps(self) -> int:
        return self._schedule.initial_steps

    @property
    def initial_step_method(self) -> str:
        return INITIAL_STEP_METHODS[0 if self._schedule.single_process else 1]

    @override
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Step the local optimiser, then synchronise if it is due. Return the local step's result.

        Raises:
            PeerLost: a process of the group did not take part in the average.
        """
        if self._outer and not self._anchors:
            self._anchors = self._read_weights()
            self._velocities = [torch.zeros_like(anchor) for anchor in self._anchors]
        loss = self._local_step(closure)
        self.step_counter += 1
        sync_kind = self._schedule.after(self.step_counter)
        if sync_kind:
            self._synchronise(sync_kind)
        return loss

    @override
    def zero_grad(self, set_to_none: bool = True) -> None:
        self.local_optimizer.zero_grad(set_to_none)

    @override
    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a param group and broadcast the leader's values. Every process must call this at the same step."""
        before = len(self._shared())
        self.local_optimizer.add_param_group(param_group)
        new = self._shared()[before:]
        self._group.copy_from_leader(new, "the leader's added parameters")
        if self._anchors:
            self._anchors += [parameter.detach().clone() for parameter in new]
            self._velocities += [torch.zeros_like(parameter) for parameter in new]

    @override
    def state_dict(self) -> dict[str, Any]:
        """Return the local optimiser's state plus that of local SGD; a plain optimiser can load the result."""
        mine: dict[str, Any] = {
            "step_counter": self.step_counter,
            "local_steps": self.local_steps,
            "initial_steps": self.initial_steps,
            "initial_step_method": self.initial_step_method,
            "host_steps": self._schedule.host_steps,
            "rank": self.rank,
            "world_size": self.world_size,
            "group": self.group,
        }
        if self._anchors:
            mine["outer"] = {"anchors": self._anchors, "velocities": self._velocities}
        return {**self.local_optimizer.state_dict(), **mine}

    @override
    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load the state of a `LocalSGD`, or of a plain optimiser, which leaves the step counter unchanged.

        The `allow_data_parallelism` of each param group is not loaded.
        """
        opted = [group.get(OPT_OUT, True) for group in self.param_groups]
        self.local_optimizer.load_state_dict({name: state_dict[name] for name in ("state", "param_groups")})
        for group, allowed in zip(self.param_groups, opted, strict=True):
            group.pop(OPT_OUT, None)
            if not allowed:
                group[OPT_OUT] = False
        self.step_counter = state_dict.get("step_counter", self.step_counter)
        if "step_counter" in state_dict:
            self._schedule = LocalSteps(
                local_steps=state_dict["local_steps"],
                initial_steps=state_dict["initial_steps"],
                single_process=state_dict["initial_step_method"] == INITIAL_STEP_METHODS[0],
                host_steps=state_dict.get("host_steps"),
            )
        self._momentum_names = ()
        outer = state_dict.get("outer", {}) if self._outer else {}
        self._anchors, self._velocities = (
            [saved.to(p, copy=True) for saved, p in zip(outer[name], self._shared(), strict=True)] if outer else []
            for name in ("anchors", "velocities")
        )

    def _local_step(self, closure: Callable[[], Any] | None) -> Any:
        """Step the local optimiser, unless a GradScaler (which sets `found_inf` and `grad_scale`) saw an overflow."""
        overflow, scale = (self.__dict__.get(name) for name in ("found_inf", "grad_scale"))
        if overflow is not None and overflow.item():
            return None
        if scale is not None:
            for parameter in _parameters(self.param_groups):
                if parameter.grad is not None:
                    parameter.grad.div_(scale.to(parameter.grad.device))
        return self.local_optimizer.step() if closure is None else self.local_optimizer.step(closure)

    @torch.no_grad()
    def _synchronise(self, sync_kind: str) -> None:
        what = f"the models of step {self.step_counter}"
        tensors = [*self._shared(), *self._buffers]
        momenta = self._momenta() if self._momentum == "average" else []
        tensors += [copy for _, copy in momenta]
        if sync_kind == "adopt":
            self._group.copy_from_leader(tensors, what)
        elif sync_kind == "host":
            self._node_group.average(tensors, what)
        else:
            self._group.average(tensors, what)
        for momentum, copy in momenta:
            if momentum is not None:
                momentum.copy_(copy)
        if self._outer and sync_kind != "host":
            if self.step_counter > self.initial_steps:
                self._step_outer(self._outer)
            self._anchors = self._read_weights()
        if self._momentum == "reset":
            reset((parameter, self.local_optimizer.state.get(parameter, {})) for parameter in self._shared())

    def _step_outer(self, outer: OuterRule) -> None:
        rates = [float(group.get("lr", 1.0)) for group in self.param_groups for _ in _parameters([group], shared=True)]
        for n, parameter in enumerate(self._shared()):
            x, self._velocities[n] = outer(self._anchors[n], parameter, self._velocities[n], rates[n])
            parameter.copy_(x)

    def _momenta(self) -> list[tuple[Tensor | None, Tensor]]:
        """Return (state tensor, copy to average) for each parameter-shaped state, in the same layout on every process.

        If this process lacks a state, as for a parameter that never had a gradient here, the pair is (None, zeros).
        """
        state = self.local_optimizer.state
        if not self._momentum_names:
            here = {
                name for p in self._shared() for name, value in state.get(p, {}).items() if is_momentum(name, value, p)
            }
            names_by_rank = self._group.gather(sorted(here), self._device())
            self._momentum_names = tuple(sorted({name for names in names_by_rank for name in names}))
        pairs = []
        for parameter, name in product(self._shared(), self._momentum_names):
            momentum = state.get(parameter, {}).get(name)
            momentum = momentum if is_momentum(name, momentum, parameter) else None
            copy = torch.zeros_like(parameter) if momentum is None else momentum.clone()
            pairs.append((momentum, copy.to(torch.promote_types(parameter.dtype, torch.float32))))
        return pairs

    def _shared(self) -> list[Tensor]:
        """Return the parameters that are averaged, in param-group order."""
        return _parameters(self.param_groups, shared=True)

    def _read_weights(self) -> list[Tensor]:
        return [parameter.detach().clone() for parameter in self._shared()]

    def _device(self) -> torch.device:
        return next(iter([*self._shared(), *self._buffers]), torch.empty(0)).device

    def _config_summary(self, arguments: Mapping[str, Any]) -> dict[str, Any]:
        """Return the configuration that must match across processes, and the name of this process's node."""
        kinds = [(tuple(t.shape), str(t.dtype), t.device.type) for t in (*self._shared(), *self._buffers)]
        return {
            "node": _to_json_value(arguments.get("node_id", socket.gethostname())),
            "settings": f"{self._schedule}, momentum={self._momentum}, outer={self._outer}",
            "node_size": _to_json_value(arguments.get("node_size")),
            "shared tensors": f"{len(kinds)} (check sum {zlib.crc32(repr(kinds).encode()):08x})",
        }


def _to_json_value(value: Any) -> Any:
    """Return a JSON-serialisable stand-in that compares like `value`."""
    return value if value is None or isinstance(value, bool | int | float | str) else str(value)


def _node_group(peers: AveragingGroup, node_names: Sequence[Any], arguments: Mapping[str, Any]) -> AveragingGroup:
    """Return the subgroup on this process's node, by the members' `node_names` unless `node_size` is given."""
    size = arguments.get("node_size")
    if size is not None:
        _int_argument(arguments, "node_size", None, at_least=1)
        if "node_id" in arguments:
            raise UserError("both node_size and node_id are given; use only one of them")
        if len(peers.ranks) % size:
            raise UserError(f"node_size is {size}, which does not divide the group's {len(peers.ranks)} processes")
        node_names = [place // size for place in range(len(peers.ranks))]
    mine = node_names[peers.ranks.index(peers.rank)]
    ranks = tuple(rank for rank, name in zip(peers.ranks, node_names, strict=True) if name == mine)
    return peers if ranks == peers.ranks else AveragingGroup(peers.rank, ranks, connect(ranks))


def _check_agreement(ranks: Sequence[int], summaries: Sequence[Mapping[str, Any]]) -> None:
    """Raise `UserError` if processes differ in schedule or parameters, which would deadlock them."""
    for rank, summary in zip(ranks, summaries, strict=True):
        for name in ("settings", "node_size", "shared tensors"):
            if summary[name] != summaries[0][name]:
                raise UserError(
                    f"the ranks differ in {name}: {summary[name]} on rank {rank}, but {summaries[0][name]} on rank "
                    f"{ranks[0]}; use the same value on every rank"
                )


def _known_arguments(alg: str, given: Mapping[str, Any]) -> dict[str, Any]:
    """Reject unknown keys of `arg_dict`, and normalise the alias init_step_method to initial_step_method."""
    unknown = sorted(set(given) - ALGORITHMS[alg])
    if unknown:
        raise UserError(f"{alg} has no argument {unknown[0]!r}; choose from {', '.join(sorted(ALGORITHMS[alg]))}")
    arguments = dict(given)
    if "init_step_method" in arguments:
        method = arguments.pop("init_step_method")
        if arguments.setdefault("initial_step_method", method) != method:
            raise UserError(
                f"init_step_method is {method!r} but initial_step_method is {arguments['initial_step_method']!r}; "
                "use only one of them"
            )
    return arguments


def _schedule(alg: str, arguments: Mapping[str, Any]) -> LocalSteps:
    method = _choice(arguments, "initial_step_method", INITIAL_STEP_METHODS)
    schedule = LocalSteps(
        local_steps=_int_argument(arguments, "local_steps", 4, at_least=1),
        initial_steps=_int_argument(arguments, "initial_steps", 0, at_least=0),
        single_process=method == "single_process",
    )
    if alg != "hierarchical_local_sgd":
        return schedule
    inside = _int_argument(arguments, "local_sync_freq", 4, at_least=1)
    across = _int_argument(arguments, "global_sync_freq", 4, at_least=1)
    return replace(schedule, local_steps=inside * across, host_steps=inside if across > 1 else None)


def _outer_rule(arguments: Mapping[str, Any]) -> OuterRule | None:
    slow, outer = ({name for name in arguments if name.startswith(prefix)} for prefix in ("slowmo_", "outer_"))
    if slow and outer:
        raise UserError(f"{min(slow)} selects SlowMo, but {min(outer)} selects DiLoCo; use only one of the two")
    if slow:
        beta = _float_argument(arguments, "slowmo_beta", 0.5, below=1.0)
        return SlowMo(beta=beta, alpha=_float_argument(arguments, "slowmo_alpha", 1.0))
    if outer:
        momentum = _float_argument(arguments, "outer_momentum", 0.9, below=1.0)
        return DiLoCo(momentum=momentum, outer_learning_rate=_float_argument(arguments, "outer_learning_rate", 0.7))
    return None


def _int_argument(arguments: Mapping[str, Any], name: str, default: Any, *, at_least: int) -> int:
    value = arguments.get(name, default)
    if not isinstance(value, int) or isinstance(value, bool) or value < at_least:
        raise UserError(f"{name} must be a whole number of at least {at_least}, not {value!r}")
    return value


def _float_argument(arguments: Mapping[str, Any], name: str, default: float, *, below: float = float("inf")) -> float:
    value = arguments.get(name, default)
    if not isinstance(value, int | float) or isinstance(value, bool) or not 0 <= value < below:
        raise UserError(f"{name} must be a number of at least 0{' and below 1' if below == 1 else ''}, not {value!r}")
    return value


def _choice(arguments: Mapping[str, Any], name: str, choices: Sequence[str]) -> str:
    """Return a validated choice; the first of `choices` is the default."""
    value = arguments.get(name, choices[0])
    if value not in choices:
        raise UserError(f"unknown {name} {value!r}; choose from {', '.join(choices)}")
    return str(value)


def _parameters(groups: Sequence[Mapping[str, Any]], *, shared: bool = False) -> list[Tensor]:
    return [p for group in groups if not shared or group.get(OPT_OUT, True) for p in group["params"]]
