"""The synchronisers by name: a new one is one new file with a function `Settings -> Synchroniser`, and one line here.

Read by settings and the launcher, which import no torch; `pipeline.sync.make_synchroniser` makes them.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from pipeline.core.memory_footprint import ALONE, Footprint
from pipeline.core.plugins import constant, is_plugin, places
from pipeline.core.registry import FilteredNames, RegistryEntry, as_markdown

ALLREDUCE = "allreduce"
DEFAULT_TREE = "chain"  # the topology of those that need a tree
AVERAGING = Footprint(3, 3, 4)  # of those that average weights, and remember nothing
ONE_VECTOR = Footprint(1, 1, 1)
Given = Callable[[str], "str | bool | None"]  # field of the settings -> what was given for it, if anything


@dataclass(frozen=True, kw_only=True)
class SynchroniserEntry(RegistryEntry):
    """`home` makes one from settings.

    elastic: a job survives the loss of a pipeline. mixes: it averages weights, not gradients.
    short: `--sync NAME` may be written `--name`. servers: it keeps weights or gradients on servers.
    gossips: neighbours in a `--topology` exchange. compresses: by a `--compressor`.
    buckets: it compresses parameter by parameter, or several as one by `--compress-together`.
    local: replicas may exchange after several `--local-steps` only.
    schedule: `--pipeline` of this name asks for it. beside: options that it cannot do without, or does badly.
    momentum, learning_rate: its defaults under SGD, where those of the options do not train; None: theirs.
    footprint: its memory with the usual compressor, and two neighbours, as `bench/sync_memory.py` measures it.
    neighbour: what each further one adds, where it gossips; whole_mean: but on the complete graph it takes the mean of
    all, in chunks. varying: what it adds where there are so many replicas that its groups are of several sizes.
    """

    elastic: bool = True
    mixes: bool = True
    short: bool = False
    servers: bool = False
    gossips: bool = False
    compresses: bool = False
    buckets: bool = False
    local: bool = False
    schedule: str = ""
    beside: tuple[str, ...] = ()
    momentum: float | None = None
    learning_rate: float | None = None
    footprint: Footprint = AVERAGING
    neighbour: Footprint = ONE_VECTOR
    whole_mean: bool = False
    varying: Footprint = ALONE


CHOCO = SynchroniserEntry(
    home="pipeline.sync.decentralized.choco:parallel_choco",
    help="CHOCO-SGD: neighbours tell each other, made small by `--compressor`, how their weights differ from what is "
    "known of them, beside the next forward and backward; `--consensus-stepsize`",
    gossips=True,
    compresses=True,
    local=True,
    buckets=True,
    footprint=Footprint(8.2, 7.4, 8.4),  # 6.1 at rest, but it works beside the forward
)
SYNCHRONISERS: dict[str, SynchroniserEntry] = {
    ALLREDUCE: SynchroniserEntry(
        home="pipeline.sync.factory:allreduce",
        help="gradients, all with all, before every update, at the pace of the slowest: without a flag",
        elastic=False,
        mixes=False,
        footprint=Footprint(1, 1, 1),
    ),
    "preduce": SynchroniserEntry(
        home="pipeline.sync.factory:partial_reduce",
        help="partial reduce: after every update, with whoever is ready. A coordinator forms the groups; their union "
        "connects all replicas within `--connect-within` rounds. With `--overlap-sync` the same during the next step; "
        "the correction is added when it arrives, so nobody waits at all",
        short=True,
        varying=Footprint(0.8, 0.8, 0.8),  # pairs send whole vectors, larger groups chunks: there are buffers for both
    ),
    "adpsgd": SynchroniserEntry(
        home="pipeline.sync.factory:adpsgd",
        help="AD-PSGD: pairs swap weights in the background while gradients are computed; `--adpsgd-matching sync` is "
        "the SDPipe reference's perfect matching per step",
        short=True,
        footprint=Footprint(5, 7, 8),
    ),
    "local_sgd": SynchroniserEntry(
        home="pipeline.sync.factory:local_sgd",
        help="local SGD: everybody, every `--local-steps` updates; `--initial-steps`, `--host-steps` (inside a host "
        "more often), `--outer slowmo` or `--outer diloco`, `--sync-momentum`",
        short=True,
        local=True,
        footprint=Footprint(3, 2, 4),
    ),
    "ef_sgd": SynchroniserEntry(
        home="pipeline.sync.factory:ef_sgd",
        help="error-feedback SGD: gradients, all with all, before every update, made small by `--compressor`; what "
        "that leaves out is added to the next ones. `ef_sign_sgd` is the same with `--momentum-order before`, as in "
        "ChocoSGD",
        mixes=False,
        compresses=True,
        buckets=True,
        footprint=Footprint(2.2, 4.3, 5.3),
    ),
    "ef21": SynchroniserEntry(
        home="pipeline.sync.gradient.ef21:ef21",
        help="EF21 with momentum: replicas tell all others, made small by `--compressor`, how their gradients have "
        "changed, so that nothing is left out in the end; for replicas whose data differ",
        beside=("--momentum", "0"),
        momentum=0.0,
        mixes=False,
        compresses=True,
        buckets=True,
        footprint=Footprint(5, 8, 9),
    ),
    "signum": SynchroniserEntry(
        home="pipeline.sync.gradient.signum:signum",
        help="Signum: replicas vote with one bit per weight, by the sign of their momentum, and all follow the "
        "majority by `--learning-rate`, which has to be small",
        beside=("--momentum", "0"),
        momentum=0.0,
        learning_rate=0.003,
        mixes=False,
        footprint=Footprint(1.1, 3.2, 4.2),
    ),
    "sign_sgd": SynchroniserEntry(
        home="pipeline.sync.gradient.signum:sign_sgd",
        help="signSGD: the same, but a weight goes by the mean of the votes, the farther the more agree",
        beside=("--momentum", "0"),
        momentum=0.0,
        learning_rate=0.003,
        mixes=False,
        footprint=Footprint(1.1, 3.2, 4.2),
    ),
    "powersgd": SynchroniserEntry(
        home="pipeline.sync.gradient.powersgd:powersgd",
        help="PowerSGD: gradients, all with all, before every update, as products of two thin matrices that are "
        "averaged one after the other: `--compressor low-rank:4`; what they leave out is added to the next ones",
        mixes=False,
        compresses=True,
        footprint=Footprint(1, 5.2, 6.2),
    ),
    "dgc": SynchroniserEntry(
        home="pipeline.sync.gradient.dgc:dgc",
        help="Deep Gradient Compression: the largest numbers of everybody's momentum, all with all, before every "
        "update; `--compressor top-k:0.001` of them, and the rest when it has become large. With `--optimizer sgd`; "
        "`--compress-warmup`, `--clip-local-norm`, `--unmasked-momentum`",
        learning_rate=0.05,
        mixes=False,
        compresses=True,
        buckets=True,
        footprint=Footprint(3.1, 9.4, 10.4),
    ),
    "hetpipe": SynchroniserEntry(
        home="pipeline.sync.factory:hetpipe",
        help="HetPipe, as `--pipeline hetpipe`: servers keep the weights, pipelines push the sum of a `--wave` of "
        "updates and run ahead of the slowest by `--staleness` waves at most",
        mixes=False,
        servers=True,
        schedule="hetpipe",
        footprint=Footprint(2.2, 4.2, 5.2),
    ),
    "dist_sync": SynchroniserEntry(
        home="pipeline.sync.factory:dist_sync",
        help="parameter server, as `--kvstore dist_sync`: gradients of all who live are added up by servers before "
        "every update",
        mixes=False,
        servers=True,
        footprint=Footprint(2.2, 3, 4.9),
    ),
    "dist_async": SynchroniserEntry(
        home="pipeline.sync.factory:dist_async",
        help="parameter server, as `--kvstore dist_async`: servers make an update with every gradient at once, and "
        "nobody waits; `--async-rule` for old gradients",
        momentum=0.0,
        mixes=False,
        servers=True,
        footprint=Footprint(6.2, 7.2, 11.1),
    ),
    "d_psgd": SynchroniserEntry(
        home="pipeline.sync.decentralized.d_psgd:d_psgd",
        help="D-PSGD, gossip SGD: after every update each takes a part of the weights of its neighbours in a "
        "`--topology`; on the complete graph it is all-reduce",
        gossips=True,
        local=True,
        footprint=Footprint(3, 3, 4.8),
        whole_mean=True,
    ),
    "sgp": SynchroniserEntry(
        home="pipeline.sync.decentralized.sgp:sgp",
        help="SGP, stochastic gradient push: D-PSGD that keeps the mean also in a `--topology` whose replicas do not "
        "take as much as they give; `one-peer-exponential` is the paper's",
        gossips=True,
        local=True,
        footprint=Footprint(3, 3, 5.8),
    ),
    "osgp": SynchroniserEntry(
        home="pipeline.sync.decentralized.sgp:osgp",
        help="overlapped SGP: the same beside the next `--overlap-steps` updates",
        gossips=True,
        footprint=Footprint(4, 4, 5.8),
    ),
    "parallel_choco": CHOCO,
    "parallel_choco_v": CHOCO,
    "dcd_psgd": SynchroniserEntry(
        home="pipeline.sync.decentralized.dcd_psgd:dcd_psgd",
        help="DCD-PSGD: after every update neighbours tell each other, made small by `--compressor`, how their weights "
        "go on, and these go on by just that; it diverges with coarse compressors, where CHOCO-SGD does not",
        gossips=True,
        compresses=True,
        local=True,
        buckets=True,
        footprint=Footprint(5.2, 8.3, 9.3),
    ),
    "ecd_psgd": SynchroniserEntry(
        home="pipeline.sync.decentralized.ecd_psgd:ecd_psgd",
        help="ECD-PSGD: neighbours tell each other where their weights are heading, made small by a fine "
        "`--compressor`: `bf16` if none is given; it diverges with coarser ones",
        gossips=True,
        compresses=True,
        local=True,
        buckets=True,
        footprint=Footprint(6, 8.6, 9.6),
        neighbour=Footprint(1.5, 1.5, 1.5),
    ),
    "deep_squeeze": SynchroniserEntry(
        home="pipeline.sync.decentralized.deep_squeeze:deep_squeeze",
        help="DeepSqueeze: after every update neighbours tell each other their weights, made small by `--compressor`; "
        "what that leaves out is added to the next ones. It needs no memory of others, and small steps",
        gossips=True,
        compresses=True,
        local=True,
        buckets=True,
        footprint=Footprint(3.2, 6.2, 7.2),
    ),
    "d2": SynchroniserEntry(
        home="pipeline.sync.decentralized.d2:d2",
        help="D2: D-PSGD for replicas whose data differ: each corrects what its own data add, and all reach the same "
        "optimum",
        gossips=True,
        footprint=Footprint(4, 7, 8),
    ),
    "motef": SynchroniserEntry(
        home="pipeline.sync.decentralized.motef:motef",
        help="MoTEF, for replicas whose data differ: neighbours tell each other, made small by `--compressor`, how "
        "their weights and the gradients that they follow go on; `--motef-lambda`",
        beside=("--momentum", "0"),
        momentum=0.0,
        gossips=True,
        compresses=True,
        buckets=True,
        footprint=Footprint(11.3, 15.4, 16.4),
        neighbour=Footprint(2, 2, 2),
    ),
    "beer": SynchroniserEntry(
        home="pipeline.sync.decentralized.motef:beer",
        help="BEER: the same without MoTEF's own momentum",
        beside=("--momentum", "0"),
        momentum=0.0,
        gossips=True,
        compresses=True,
        buckets=True,
        footprint=Footprint(11.3, 15.4, 16.4),
        neighbour=Footprint(2, 2, 2),
    ),
    "relaysum": SynchroniserEntry(
        home="pipeline.sync.decentralized.relaysum:relaysum",
        help="RelaySGD, for replicas whose data differ: sums of weights are passed on along a tree, so that "
        "everybody's count as much; `--topology chain`, `star` or `binary-trees`",
        beside=("--topology", DEFAULT_TREE),
        gossips=True,
        footprint=Footprint(5, 8.1, 9.1),
        neighbour=Footprint(2, 3, 3),
    ),
    "local_sign_sgd": SynchroniserEntry(
        home="pipeline.sync.model_averaging.local_sign_sgd:local_sign_sgd",
        help="local SGD that sends a bit for every weight: which way it has gone in `--local-steps` updates",
        local=True,
        buckets=True,
        footprint=Footprint(2.2, 4.2, 5.9),
    ),
    "local_ef_sign_sgd": SynchroniserEntry(
        home="pipeline.sync.model_averaging.local_sign_sgd:local_ef_sign_sgd",
        help="the same, and what a bit leaves out is added to the next ones",
        local=True,
        buckets=True,
        footprint=Footprint(4.2, 6.2, 7.9),
    ),
}
EF_SIGN_SGD = "ef_sign_sgd"  # ef_sgd with momentum before compression
ALSO = {"sgd": "d_psgd", EF_SIGN_SGD: "ef_sgd"}  # names that ChocoSGD has for them
SHORTER = {"choco": "parallel_choco"}
SWITCHES = FilteredNames(SYNCHRONISERS, lambda sync: sync.short)
ELASTIC = FilteredNames(SYNCHRONISERS, lambda sync: sync.elastic)
MIXING = FilteredNames(SYNCHRONISERS, lambda sync: sync.mixes)
SERVED = FilteredNames(SYNCHRONISERS, lambda sync: sync.servers)
GOSSIPING = FilteredNames(SYNCHRONISERS, lambda sync: sync.gossips)
COMPRESSING = FilteredNames(SYNCHRONISERS, lambda sync: sync.compresses or sync.servers)
BUCKETING = FilteredNames(SYNCHRONISERS, lambda sync: sync.buckets)
LOCAL = FilteredNames(SYNCHRONISERS, lambda sync: sync.local)
LOCAL_STEPS = 4  # of those that do not gossip
STORE_OPTIONS = ("--kvstore", "--kv-store")
STORES = ("local", "device", "nccl", "dist")  # MXNet's, by what is in their names


def canonical_sync_name(given: str) -> str:
    """A name as the table has it: `local-sgd` is `local_sgd`; FILE.py:NAME stays.

    >>> spelt("local-sgd"), spelt("ef_sign_sgd")
    ('local_sgd', 'ef_sgd')
    """
    if is_plugin(given):
        return given
    name = given.replace("-", "_")
    return {**ALSO, **SHORTER}.get(name, name)


def sync_option(given: str) -> str:
    """The value of `--sync` for a name: like `canonical_sync_name`, but `ef_sign_sgd` stays, since it also sets the momentum order.

    >>> sync_option("local-sgd"), sync_option("ef-sign-sgd")
    ('local_sgd', 'ef_sign_sgd')
    """
    return EF_SIGN_SGD if given.replace("-", "_") == EF_SIGN_SGD else canonical_sync_name(given)


def sync_choices(task: str) -> tuple[str, ...]:
    """The values of `--sync`, which are the same for every task."""
    return (*SYNCHRONISERS, EF_SIGN_SGD)


def momentum_order(given: Given) -> str:
    """Whether SGD's momentum is applied "before" or "after" compression."""
    usual = "before" if given("sync") == EF_SIGN_SGD and given("optimizer") == "sgd" else "after"
    return str(given("momentum_order") or usual)


def resolve_local_steps(name: str, given: int | None = None) -> int:
    """Updates between two exchanges of a synchroniser: as given, or what is usual for it.

    >>> resolve_local_steps("local_sgd"), resolve_local_steps("d_psgd"), resolve_local_steps("preduce"), resolve_local_steps("sgp", 8)
    (4, 1, 1, 8)
    """
    return given or (LOCAL_STEPS if name in LOCAL and name not in GOSSIPING else 1)


def sync_for_kvstore(kvstore: str, *, compressed: bool = False) -> str:
    """The synchroniser that does what MXNet's kvstore of this name does; it goes by parts of the name, as MXNet.

    >>> sync_for_kvstore("dist_device_sync"), sync_for_kvstore("dist_async"), sync_for_kvstore("device")
    ('dist_sync', 'dist_async', 'allreduce')
    """
    if "dist" in kvstore.lower():
        return "dist_async" if "_async" in kvstore.lower() else "dist_sync"
    return "ef_sgd" if compressed else ALLREDUCE


def chosen(given: Given) -> str:
    """What all options that have a say come to; of two switches the reference's `--preduce --adpsgd` is AD-PSGD."""
    sync, kvstore, schedule = given("sync"), given("kvstore"), given("pipeline")
    if sync:
        return canonical_sync_name(str(sync))
    switches = [name for name in SWITCHES if given(name)]
    if switches:
        return "adpsgd" if "adpsgd" in switches else switches[0]
    if kvstore:
        return sync_for_kvstore(str(kvstore), compressed=given("gc_type") not in (None, "none"))
    return next((name for name, each in SYNCHRONISERS.items() if schedule and each.schedule == schedule), ALLREDUCE)


def is_elastic(name: str, *, script: Path | None = None) -> bool:
    """Whether a job survives the loss of a pipeline; one in a file of the user's own says `elastic = False` if not.

    That file is read, not run, and looked for beside `script`, too. Of what is unknown or wrong the job will complain.
    """
    if is_plugin(name):
        return constant(name, "elastic", otherwise=True, folders=places(script))
    return name in ELASTIC


def synchronisers_as_markdown() -> str:
    """The table of docs/synchronisers.md."""
    return as_markdown("| `--sync` | who averages with whom, and when |", SYNCHRONISERS.items())
