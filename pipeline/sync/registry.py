"""Registry of synchronisers. A new synchroniser is one file with a factory function, and one entry here.

The settings and the launcher read this module without importing torch; `pipeline.sync.make_synchroniser` builds them.

The planner and the checks of options ask an entry for a property, such as `asynchronous`. Elsewhere, a synchroniser's
name appears only for what is particular to that algorithm.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path

from pipeline.core.memory_footprint import BUCKETS, Footprint
from pipeline.core.plugins import is_plugin, read_constant, search_directories
from pipeline.core.registry import FilteredNames, RegistryEntry

ALLREDUCE = "allreduce"
DRIFT = "replicas that drift apart between averaging rounds"  # what makes the weights stale if they are mixed
DEFAULT_TREE = "chain"  # default topology of algorithms that need a tree
AVERAGING = Footprint(3, 3, 4)  # stateless averaging of a copy of the weights
IN_PLACE = Footprint(0.2, 0.2, 1.2)  # averaging of the live weights: the mean replaces the freed gradients
ONE_VECTOR = Footprint(1, 1, 1)
Given = Callable[[str], "str | bool | None"]  # settings field -> its value, if one was given


@dataclass(frozen=True, kw_only=True)
class SynchroniserEntry(RegistryEntry):
    """What is known of a synchroniser without importing it; `entry_point` names its factory function.

    Attributes:
        elastic: a job survives the loss of a pipeline.
        mixes: the synchroniser averages weights, not gradients.
        asynchronous: no replica waits for the slowest, so the pipelines' speeds add up.
        sectioned: it works on each section separately, and so supports unequal pipelines.
        weighted: it weights pipelines by their samples, so their batches may differ.
        stepped: it works in the user's own loop, `heturun.Pipeline`; if it is `weighted`, also in `heturun.Trainer`.
        replans: its state survives the new layouts of `--replan`. It must be `asynchronous` or `weighted`.
        applies_momentum: it applies SGD's momentum itself, so it cannot use the user's optimiser.
        skips_updates: a replica can skip an update whose gradient has overflowed, so it works with `--amp fp16`.
        options: the settings fields that it reads, among the fields whose flag has `requires_sync=readers_of(FIELD)`.
        short: `--sync NAME` may be written `--NAME`, which is a field of `ReplicaConfig`.
        servers: it uses parameter servers.
        gossips: it communicates with neighbours in a `--topology`.
        compresses: it takes a `--compressor`.
        codecs: it sends exact values by default, and rounds them between hosts under `--compressor bf16` or `int8`.
        streams: with an `--outer` optimiser, it takes `--fragments`, `--overlap-steps` and a `--compressor`.
        buckets: it compresses per parameter, or per bucket under `--compress-together`.
        local: it takes `--local-steps`.
        schedule: the value of `--pipeline` that selects it.
        recommended_flags: further options that it needs in order to train well.
        momentum, learning_rate: its defaults under SGD, if the general defaults do not train; otherwise None.
        footprint: its memory with the default compressor and two neighbours, as `bench/sync_memory.py` measures it.
        neighbour: the memory that each further gossip neighbour adds.
        whole_mean: on the complete graph it runs a chunked all-reduce, so neighbours add no memory.
    """

    elastic: bool = True
    mixes: bool = True
    asynchronous: bool = False
    sectioned: bool = False
    weighted: bool = False
    stepped: bool = False
    replans: bool = False
    applies_momentum: bool = False
    skips_updates: bool = True
    options: tuple[str, ...] = ()
    short: bool = False
    servers: bool = False
    gossips: bool = False
    compresses: bool = False
    codecs: bool = False
    streams: bool = False
    buckets: bool = False
    local: bool = False
    schedule: str = ""
    recommended_flags: tuple[str, ...] = ()
    momentum: float | None = None
    learning_rate: float | None = None
    footprint: Footprint = AVERAGING
    neighbour: Footprint = ONE_VECTOR
    whole_mean: bool = False


CHOCO = SynchroniserEntry(
    entry_point="pipeline.sync.decentralized.choco:parallel_choco",
    help="CHOCO-SGD (Koloskova et al., 2019): gossip on compressed differences between the weights and the "
    "neighbours' estimates of them, overlapped with the next forward and backward pass; see `--compressor` and "
    "`--consensus-stepsize`",
    gossips=True,
    compresses=True,
    local=True,
    buckets=True,
    options=("consensus_stepsize",),
    footprint=Footprint(8.2, 7.4, 8.4),  # 6.1 when idle, but it overlaps with the forward
)
SYNCHRONISERS: dict[str, SynchroniserEntry] = {
    ALLREDUCE: SynchroniserEntry(
        entry_point="pipeline.sync.factory:allreduce",
        help="synchronous data parallelism (Li et al., 2020), the default: all-reduce of gradients before every "
        "update, at the speed of the slowest replica; on a slow link, use `--compressor int8` or `bf16`",
        codecs=True,
        elastic=False,
        mixes=False,
        sectioned=True,
        weighted=True,
        stepped=True,
        replans=True,
        footprint=BUCKETS,
    ),
    "preduce": SynchroniserEntry(
        entry_point="pipeline.sync.factory:partial_reduce",
        help="partial reduce (Miao et al., 2021; SDPipe, Miao et al., 2023): after every update, weights are averaged "
        "within a group of replicas that are ready. The groups connect all replicas within `--connect-within` rounds. "
        "Rounds overlap the next step, unless you pass `--no-overlap-sync`; on a slow link, use `--compressor int8` or "
        "`bf16`",
        codecs=True,
        short=True,
        asynchronous=True,
        sectioned=True,
        stepped=True,
        replans=True,
        options=("overlap_sync", "max_group", "connect_within", "wait"),
        footprint=Footprint(1.2, 1.2, 1.2),  # the means of the slices; the transport's memory is counted separately
    ),
    "adpsgd": SynchroniserEntry(
        entry_point="pipeline.sync.factory:adpsgd",
        help="AD-PSGD (Lian et al., 2018): random pairs average their weights asynchronously while gradients are "
        "computed; `--adpsgd-matching sync` uses one perfect matching per step, as SDPipe does; supports "
        "`--compressor int8` or `bf16`",
        codecs=True,
        short=True,
        asynchronous=True,
        sectioned=True,
        stepped=True,
        footprint=Footprint(5, 7, 8),
    ),
    "local_sgd": SynchroniserEntry(
        entry_point="pipeline.sync.factory:local_sgd",
        help="local SGD (Stich, 2019; Lin et al., 2020): all replicas average their weights every `--local-steps` "
        "updates. Variants: `--initial-steps` (post-local SGD), `--host-steps` (hierarchical), `--outer slowmo` (Wang "
        "et al., 2020), `--outer diloco` (Douillard et al., 2023), `--sync-momentum`. For slow links: `--compressor "
        "int8` or `bf16`, Streaming DiLoCo (`--fragments`, `--overlap-steps`, `--compressor`) and `--outer sparseloco`",
        codecs=True,
        streams=True,
        short=True,
        local=True,
        sectioned=True,
        weighted=True,
        stepped=True,
        replans=True,
        footprint=IN_PLACE,
    ),
    "ef_sgd": SynchroniserEntry(
        entry_point="pipeline.sync.factory:ef_sgd",
        help="error-feedback SGD (Karimireddy et al., 2019): all-gather of gradients compressed by `--compressor`; "
        "the compression error is added to the next gradient. `ef_sign_sgd` is this with `--momentum-order "
        "before`, as in ChocoSGD",
        mixes=False,
        compresses=True,
        buckets=True,
        footprint=Footprint(2.2, 4.3, 5.3),
    ),
    "ef21": SynchroniserEntry(
        entry_point="pipeline.sync.gradient.ef21:ef21",
        help="EF21 with momentum (Fatkhullin et al., 2023): all-gather of gradient differences compressed by "
        "`--compressor`; suits non-IID data",
        recommended_flags=("--momentum", "0"),
        momentum=0.0,
        mixes=False,
        compresses=True,
        buckets=True,
        footprint=Footprint(5, 8, 9),
    ),
    "signum": SynchroniserEntry(
        entry_point="pipeline.sync.gradient.signum:signum",
        help="Signum with majority vote (Bernstein et al., 2019): each replica sends the sign of its momentum, one "
        "bit per weight, and every weight moves by `--learning-rate`, which must be small",
        recommended_flags=("--momentum", "0"),
        momentum=0.0,
        learning_rate=0.003,
        mixes=False,
        footprint=Footprint(1.1, 3.2, 4.2),
    ),
    "sign_sgd": SynchroniserEntry(
        entry_point="pipeline.sync.gradient.signum:sign_sgd",
        help="signSGD (Bernstein et al., 2018) as in ChocoSGD: like `signum`, but with the mean of the signs instead "
        "of their majority",
        recommended_flags=("--momentum", "0"),
        momentum=0.0,
        learning_rate=0.003,
        mixes=False,
        footprint=Footprint(1.1, 3.2, 4.2),
    ),
    "powersgd": SynchroniserEntry(
        entry_point="pipeline.sync.gradient.powersgd:powersgd",
        help="PowerSGD (Vogels et al., 2019): all-reduce of low-rank factors of the gradients, with error feedback; "
        "set the rank as in `--compressor low-rank:4`",
        mixes=False,
        compresses=True,
        footprint=Footprint(1, 5.2, 6.2),
    ),
    "dgc": SynchroniserEntry(
        entry_point="pipeline.sync.gradient.dgc:dgc",
        help="Deep Gradient Compression (Lin et al., 2018): all-gather of the largest entries of the locally "
        "accumulated momentum, as in `--compressor top-k:0.001`. Needs `--optimizer sgd`; see also "
        "`--compress-warmup`, `--clip-local-norm` and `--unmasked-momentum`",
        learning_rate=0.05,
        mixes=False,
        compresses=True,
        buckets=True,
        applies_momentum=True,
        footprint=Footprint(3.1, 9.4, 10.4),
    ),
    "hetpipe": SynchroniserEntry(
        entry_point="pipeline.sync.factory:hetpipe",
        help="HetPipe (Park et al., 2020), also `--pipeline hetpipe`: pipelines push the sum of a `--wave` of updates "
        "to parameter servers, and run at most `--staleness` waves ahead of the slowest",
        mixes=False,
        servers=True,
        schedule="hetpipe",
        sectioned=True,
        options=("overlap_sync", "async_rule"),
        footprint=Footprint(2.2, 4.2, 5.2),
    ),
    "dist_sync": SynchroniserEntry(
        entry_point="pipeline.sync.factory:dist_sync",
        help="synchronous parameter server (Li et al., 2014), also `--kvstore dist_sync`: servers average the "
        "gradients of all live replicas before every update",
        mixes=False,
        servers=True,
        skips_updates=False,
        footprint=Footprint(2.2, 3, 4.9),
    ),
    "dist_async": SynchroniserEntry(
        entry_point="pipeline.sync.factory:dist_async",
        help="asynchronous parameter server (Dean et al., 2012), also `--kvstore dist_async`: servers apply each "
        "gradient on arrival, and no replica waits for another; `--async-rule` compensates for staleness",
        momentum=0.0,
        mixes=False,
        servers=True,
        asynchronous=True,
        options=("async_rule",),
        skips_updates=False,
        footprint=Footprint(6.2, 7.2, 11.1),
    ),
    "d_psgd": SynchroniserEntry(
        entry_point="pipeline.sync.decentralized.d_psgd:d_psgd",
        help="D-PSGD (Lian et al., 2017): after every update, each replica takes a weighted average with its "
        "neighbours in the `--topology`; on the complete graph this is an all-reduce",
        gossips=True,
        local=True,
        footprint=Footprint(3, 3, 4.1),
        whole_mean=True,
    ),
    "sgp": SynchroniserEntry(
        entry_point="pipeline.sync.decentralized.sgp:sgp",
        help="stochastic gradient push (Assran et al., 2019): push-sum gossip, which also preserves the mean on a "
        "directed, unbalanced `--topology`; the paper uses `one-peer-exponential`",
        gossips=True,
        local=True,
        footprint=Footprint(3, 3, 5.8),
    ),
    "osgp": SynchroniserEntry(
        entry_point="pipeline.sync.decentralized.sgp:osgp",
        help="overlap SGP (Assran et al., 2019): `sgp`, overlapped with the next `--overlap-steps` updates",
        gossips=True,
        footprint=Footprint(4, 4, 5.8),
    ),
    "parallel_choco": CHOCO,
    "parallel_choco_v": CHOCO,
    "dcd_psgd": SynchroniserEntry(
        entry_point="pipeline.sync.decentralized.dcd_psgd:dcd_psgd",
        help="DCD-PSGD (Tang et al., 2018): gossip on weight differences compressed by `--compressor`; unlike "
        "CHOCO-SGD, it diverges under aggressive compression",
        gossips=True,
        compresses=True,
        local=True,
        buckets=True,
        footprint=Footprint(5.2, 8.3, 9.3),
    ),
    "ecd_psgd": SynchroniserEntry(
        entry_point="pipeline.sync.decentralized.ecd_psgd:ecd_psgd",
        help="ECD-PSGD (Tang et al., 2018): gossip on compressed extrapolations of the weights; the default "
        "`--compressor` is `bf16`, and coarser ones diverge",
        gossips=True,
        compresses=True,
        local=True,
        buckets=True,
        footprint=Footprint(6, 8.6, 9.6),
        neighbour=Footprint(1.5, 1.5, 1.5),
    ),
    "deep_squeeze": SynchroniserEntry(
        entry_point="pipeline.sync.decentralized.deep_squeeze:deep_squeeze",
        help="DeepSqueeze (Tang et al., 2019): gossip on weights compressed by `--compressor`, with error feedback; "
        "it keeps no neighbour estimates, but needs a small consensus step size",
        gossips=True,
        compresses=True,
        local=True,
        buckets=True,
        options=("consensus_stepsize",),
        footprint=Footprint(3.2, 6.2, 7.2),
    ),
    "d2": SynchroniserEntry(
        entry_point="pipeline.sync.decentralized.d2:d2",
        help="D2 (Tang et al., 2018): D-PSGD with a correction that removes the bias caused by non-IID data",
        gossips=True,
        footprint=Footprint(4, 7, 8),
    ),
    "motef": SynchroniserEntry(
        entry_point="pipeline.sync.decentralized.motef:motef",
        help="MoTEF (Islamov et al., 2025): compressed gossip with momentum tracking and error feedback, for non-IID "
        "data; see `--compressor` and `--motef-lambda`",
        recommended_flags=("--momentum", "0"),
        momentum=0.0,
        gossips=True,
        compresses=True,
        buckets=True,
        options=("consensus_stepsize",),
        skips_updates=False,
        footprint=Footprint(11.3, 15.4, 16.4),
        neighbour=Footprint(2, 2, 2),
    ),
    "beer": SynchroniserEntry(
        entry_point="pipeline.sync.decentralized.motef:beer",
        help="BEER (Zhao et al., 2022): compressed gossip with gradient tracking; `motef` with lambda 1",
        recommended_flags=("--momentum", "0"),
        momentum=0.0,
        gossips=True,
        compresses=True,
        buckets=True,
        options=("consensus_stepsize",),
        skips_updates=False,
        footprint=Footprint(11.3, 15.4, 16.4),
        neighbour=Footprint(2, 2, 2),
    ),
    "relaysum": SynchroniserEntry(
        entry_point="pipeline.sync.decentralized.relaysum:relaysum",
        help="RelaySGD (Vogels et al., 2021): sums of weights are relayed along a tree, so that all replicas "
        "contribute equally; suits non-IID data. Use `--topology chain`, `star` or `binary-trees`",
        recommended_flags=("--topology", DEFAULT_TREE),
        gossips=True,
        footprint=Footprint(5, 8.1, 9.1),
        neighbour=Footprint(2, 3, 3),
    ),
    "local_sign_sgd": SynchroniserEntry(
        entry_point="pipeline.sync.model_averaging.local_sign_sgd:local_sign_sgd",
        help="local SGD with sign compression (Lin et al., 2020): every `--local-steps` updates, replicas exchange "
        "the scaled sign of their weight change",
        local=True,
        buckets=True,
        footprint=Footprint(2.2, 4.2, 5.9),
    ),
    "local_ef_sign_sgd": SynchroniserEntry(
        entry_point="pipeline.sync.model_averaging.local_sign_sgd:local_ef_sign_sgd",
        help="`local_sign_sgd` with error feedback (Lin et al., 2020)",
        local=True,
        buckets=True,
        footprint=Footprint(4.2, 6.2, 7.9),
    ),
}
CORE = (ALLREDUCE, "preduce", "adpsgd", "local_sgd", "hetpipe", "ef_sgd")
EF_SIGN_SGD = "ef_sign_sgd"  # ef_sgd with momentum before compression
CHOCOSGD_NAMES = {"sgd": "d_psgd", EF_SIGN_SGD: "ef_sgd"}  # ChocoSGD's names
ABBREVIATIONS = {"choco": "parallel_choco"}
SWITCHES = FilteredNames(SYNCHRONISERS, lambda sync: sync.short)
ELASTIC = FilteredNames(SYNCHRONISERS, lambda sync: sync.elastic)
MIXING = FilteredNames(SYNCHRONISERS, lambda sync: sync.mixes)
ASYNCHRONOUS = FilteredNames(SYNCHRONISERS, lambda sync: sync.asynchronous)
SECTIONED = FilteredNames(SYNCHRONISERS, lambda sync: sync.sectioned)
WEIGHTED = FilteredNames(SYNCHRONISERS, lambda sync: sync.weighted)
STEPPED = FilteredNames(SYNCHRONISERS, lambda sync: sync.stepped)
FOR_TRAINER = FilteredNames(SYNCHRONISERS, lambda sync: sync.stepped and sync.weighted)
APPLYING_MOMENTUM = FilteredNames(SYNCHRONISERS, lambda sync: sync.applies_momentum)
REPLANNING = FilteredNames(SYNCHRONISERS, lambda sync: sync.replans)
SERVED = FilteredNames(SYNCHRONISERS, lambda sync: sync.servers)
GOSSIPING = FilteredNames(SYNCHRONISERS, lambda sync: sync.gossips)
COMPRESSING = FilteredNames(SYNCHRONISERS, lambda sync: sync.compresses or sync.servers or sync.streams or sync.codecs)
BUCKETING = FilteredNames(SYNCHRONISERS, lambda sync: sync.buckets)
LOCAL = FilteredNames(SYNCHRONISERS, lambda sync: sync.local)
STREAMING_OUTERS = ("diloco", "sparseloco")  # the outer optimisers that compress the changes of the weights
LOCAL_STEPS = 4  # default for the algorithms that do not gossip
SYNC_FIELDS = frozenset({"sync", "kvstore", *SWITCHES})  # the options that choose the synchroniser
STORE_OPTIONS = ("--kvstore", "--kv-store")
STORES = ("local", "device", "nccl", "dist")  # MXNet's kvstore types, matched as substrings


def readers_of(field: str) -> FilteredNames[SynchroniserEntry]:
    """Return the synchronisers that list a field of the settings among their `options`."""
    return FilteredNames(SYNCHRONISERS, lambda sync: field in sync.options)


def takes_codecs(given: Given) -> bool:
    """Return whether --compressor means a codec under these options: the synchroniser is exact without one."""
    entry = SYNCHRONISERS.get(chosen(given))
    if entry is None or not entry.codecs:
        return False
    return not entry.streams or given("outer") not in STREAMING_OUTERS


def nearest(name: str, candidates: Iterable[str]) -> list[str]:
    """Return the registered `candidates`, sorted by similarity to the synchroniser `name`, without aliases.

    All-reduce is the default, and so says nothing about what the user wants: for it, the candidates keep their order.

    >>> nearest("d_psgd", ["ef_sgd", "preduce", "parallel_choco", "parallel_choco_v"])
    ['parallel_choco', 'ef_sgd', 'preduce']
    """
    names_by_entry: dict[SynchroniserEntry, str] = {}
    for candidate in candidates:
        names_by_entry.setdefault(SYNCHRONISERS[candidate], candidate)
    given = SYNCHRONISERS.get(name)
    if given is None or name == ALLREDUCE:
        return list(names_by_entry.values())

    def differences(entry: SynchroniserEntry) -> int:
        traits = ("mixes", "asynchronous", "servers", "gossips")
        return sum(getattr(entry, trait) != getattr(given, trait) for trait in traits)

    return [names_by_entry[entry] for entry in sorted(names_by_entry, key=differences)]


def canonical_sync_name(given: str) -> str:
    """Return the registry's spelling of a name: `local-sgd` becomes `local_sgd`; FILE.py:NAME is unchanged.

    >>> canonical_sync_name("local-sgd"), canonical_sync_name("ef_sign_sgd")
    ('local_sgd', 'ef_sgd')
    """
    if is_plugin(given):
        return given
    name = given.replace("-", "_")
    return {**CHOCOSGD_NAMES, **ABBREVIATIONS}.get(name, name)


def sync_option(given: str) -> str:
    """Return the value of `--sync` for a name: canonical, except that `ef_sign_sgd` stays to set the momentum order.

    >>> sync_option("local-sgd"), sync_option("ef-sign-sgd")
    ('local_sgd', 'ef_sign_sgd')
    """
    return EF_SIGN_SGD if given.replace("-", "_") == EF_SIGN_SGD else canonical_sync_name(given)


def sync_choices(task: str) -> tuple[str, ...]:
    """Return the values of `--sync`, the core ones first. They are the same for every task."""
    return tuple(dict.fromkeys((*CORE, *SYNCHRONISERS, EF_SIGN_SGD)))


def momentum_order(given: Given) -> str:
    """Return whether SGD's momentum is applied "before" or "after" compression."""
    default = "before" if given("sync") == EF_SIGN_SGD and given("optimizer") == "sgd" else "after"
    return str(given("momentum_order") or default)


def resolve_local_steps(name: str, given: int | None = None) -> int:
    """Return the number of updates between two exchanges: `given`, or the synchroniser's default.

    >>> [resolve_local_steps(name) for name in ("local_sgd", "d_psgd", "preduce")], resolve_local_steps("sgp", 8)
    ([4, 1, 1], 8)
    """
    default = LOCAL_STEPS if name in LOCAL and name not in GOSSIPING else 1
    return given or default


def sync_for_kvstore(kvstore: str, *, compressed: bool = False) -> str:
    """Return the synchroniser that implements an MXNet kvstore type; like MXNet, it matches substrings.

    >>> sync_for_kvstore("dist_device_sync"), sync_for_kvstore("dist_async"), sync_for_kvstore("device")
    ('dist_sync', 'dist_async', 'allreduce')
    """
    if "dist" in kvstore.lower():
        return "dist_async" if "_async" in kvstore.lower() else "dist_sync"
    return "ef_sgd" if compressed else ALLREDUCE


def chosen(given: Given) -> str:
    """Return the synchroniser that the options select. As in SDPipe, `--preduce --adpsgd` means AD-PSGD."""
    sync = given("sync")
    kvstore = given("kvstore")
    schedule = given("pipeline")
    if sync:
        return canonical_sync_name(str(sync))
    switches = [name for name in SWITCHES if given(name)]
    if switches:
        return "adpsgd" if "adpsgd" in switches else switches[0]
    if kvstore:
        return sync_for_kvstore(str(kvstore), compressed=given("gc_type") not in (None, "none"))
    return next((name for name, entry in SYNCHRONISERS.items() if schedule and entry.schedule == schedule), ALLREDUCE)


def chooses_synchroniser(given: Given) -> bool:
    """Return whether any of these options selects a synchroniser, even if that is all-reduce."""
    return any(map(given, SYNC_FIELDS)) or chosen(given) != ALLREDUCE


def is_elastic(name: str, *, script: Path | None = None) -> bool:
    """Return whether a job survives the loss of a pipeline; a plug-in opts out with `elastic = False`.

    The plug-in's file is parsed, not run, and is also searched for next to `script`. The job reports unknown names
    later.
    """
    if is_plugin(name):
        return read_constant(name, "elastic", otherwise=True, directories=search_directories(script))
    return name in ELASTIC
