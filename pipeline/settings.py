"""Everything a training run is told, as one frozen value that is checked when it is built.

A flag is one line: the field of `Settings` that it fills says its default, help, range and whose it is, and `--help`,
the checks and docs/options.md are read off that. Defaults are train_resnet.py's; `instead` has what differs for BERT.
Both keep the values of the SDPipe reference, such as ResNet's batch of 128 at rate 0.1 and BERT's 64 at 1e-4.
"""

from __future__ import annotations

import dataclasses
from typing import Any

from pipeline.core.options.default import Default
from pipeline.core.options.flags import NAMES, flag, flags_of, to_values
from pipeline.core.options.flags import option as option
from pipeline.core.options.value_parsers import (
    parse_bandwidth,
    parse_betas,
    parse_milestones,
    parse_parts,
    parse_staleness,
    parse_stepsize,
    parse_wave,
)
from pipeline.core.plugins import is_plugin
from pipeline.core.rate_checks import check_learning_rate
from pipeline.core.registry import FilteredNames
from pipeline.core.topologies.registry import TOPOLOGIES, canonical_topology_name
from pipeline.core.value_checks import check_files, check_values
from pipeline.models.registry import check_model, models_of, options_of
from pipeline.schedules.checks import check_schedule
from pipeline.schedules.orders import SCHEDULES
from pipeline.simulation.checks import check_simulated
from pipeline.sync.checks import check_replicas
from pipeline.sync.compression.registry import COMPRESSORS
from pipeline.sync.registry import (
    BUCKETING,
    COMPRESSING,
    DEFAULT_TREE,
    ELASTIC,
    GOSSIPING,
    LOCAL,
    MIXING,
    SERVED,
    chosen,
    sync_choices,
    sync_option,
)

TASKS = ("resnet", "bert")
SPLITTING = FilteredNames(SCHEDULES, lambda schedule: schedule.splits_batches)  # into micro-batches, with one update
DEFAULT_MICROBATCHES = 4
BERT_WARMUP_STEPS = 2000
RESNET_WARMUP_EPOCHS = 1.0
LBSGD_WARMUP_EPOCHS = 5.0


@dataclasses.dataclass(frozen=True, kw_only=True)
class Settings:
    """One run's settings; a value outside its range raises `UserError` naming the option and what it expects.

    `None` means "not given": the property or the module that needs the value says what it becomes.
    """

    task: str = "resnet"

    model: str = flag(
        "resnet18", NAMES, group="what is trained", choices=models_of, own=True, instead={"bert": "bert-base"}
    )
    bert_config: str | None = flag(None, "JSON text or file that replaces the model's configuration", tasks=("bert",))
    sequence_length: int = flag(128, "tokens per sequence", least=1, tasks=("bert",))
    norm: str = flag(
        "batch", "of ResNets for small images: group suits unlike data", choices=("batch", "group"), tasks=("resnet",)
    )
    dropout: float = flag(0.0, "share that blocks of a wrn, densenet or lstm drop", least=0)
    memory_efficient: bool = flag(
        False, "a densenet keeps less: it joins and normalises again at the backward", tasks=("resnet",)
    )
    pooling: str | None = flag(None, "mxnet-googlenet's rounding (default: as trained)", choices=("floor", "ceil"))
    untied: bool = flag(False, "give the decoder weights of its own (the reference's form)", tasks=("bert",))
    vocab: str | None = flag(
        None, "vocab.txt that the shards were made with: checked against the model", metavar="FILE", tasks=("bert",)
    )
    init: str | None = flag(
        None,
        "weights to start from: safetensors, a torch state dict, MXNet's .params, save_pretrained's folder, or "
        "a model's name on Hugging Face's hub",
        metavar="FILE",
    )
    init_partial: bool = flag(False, "heads of another size, or of another task, start afresh")
    dataset: str = flag("cifar100", NAMES, own=True, instead={"bert": "wiki"})  # the scripts know the names
    data: str | None = flag(None, "folder of the data set", metavar="DIR")
    partition_data: str = flag(
        "random",
        "what each pipeline sees: a random part in every epoch; or always its own: fixed, drawn once; or of unequal "
        "classes: sorted by class, or dirichlet:ALPHA, the smaller the fewer classes",
        choices=("random", "fixed", "sorted", "dirichlet"),
        numbered=True,
        tasks=("resnet",),
    )
    image_size: int | None = flag(
        None, "side of the images in pixels (default: the data set's)", least=1, tasks=("resnet",)
    )
    workers: int | None = flag(
        None,
        "data loader processes per rank that reads images (default: on GPUs its share of the host's cores; on CPUs 2 "
        "where images are decoded, else 0)",
        least=0,
    )
    test_io: int = flag(0, "1: only read, and print samples/s", metavar="{0,1}")

    epochs: int = flag(100, "passes over the training data", group="length", least=1)
    batch_size: int = flag(128, "samples per pipeline and batch", least=1, instead={"bert": 64})
    max_steps: int | None = flag(None, "stop after so many updates", least=1)
    top_k: int | None = flag(
        None, "also measure how often the right class is among the best K", metavar="K", least=2, tasks=("resnet",)
    )
    validate_every: int = flag(1, "epochs between validations; 0: never", least=0)
    seed: int = flag(0, "of weights, order, augmentation and dropout", least=0)

    placement: str | None = flag(
        None,
        "a layout of device_list.py, FILE.py:NAME, SxP, or auto: what heturun plan finds (default: my_device)",
        group="placement and cut",
    )
    device: str | None = flag(
        None,
        "what a shape such as 2x2 runs on (default: CPUs); cuda shares GPUs if there are fewer than workers, auto "
        "takes them only if every worker gets its own, cpu runs any layout on CPUs",
        choices=("cpu", "cuda", "auto"),
    )
    partition: str | None = flag(
        None, "blocks per stage, as in 4,4,4,4 (default: the reference's, else balanced)", metavar="A,B"
    )
    profile: str | None = flag(None, "measured cost of the blocks: read if it is there, else written", metavar="FILE")
    measure: str | None = flag(
        None, "train nothing: measure blocks on all devices, links between hosts, and write a --profile", metavar="FILE"
    )
    dry_run: bool = flag(False, "train nothing: say what every stage needs of memory")
    evaluate: bool = flag(False, "train nothing: validate the weights of --resume, else of --init")
    bandwidth: float | None = flag(  # bytes per second
        None, "between stages, for the balance: 12.3GB or 10Gbit", convert=parse_bandwidth, metavar="RATE", above=0
    )
    backend: str = flag("auto", "what carries the tensors", choices=("auto", "mpi", "gloo", "nccl"))
    timeout: float | None = flag(
        None, "seconds to wait for a peer (default: $HETURUN_TIMEOUT, else 300)", metavar="S", above=0
    )

    pipeline: str = flag("pipedream", "schedule", group="schedule and arithmetic", choices=SCHEDULES, own=True)
    stages_per_worker: int | None = flag(
        None, "stages of the model on each worker, for interleaved (default: 2)", metavar="V", least=1
    )
    microbatches: int | None = flag(
        None, "parts of a batch for gpipe, 1f1b and interleaved (default: 4)", metavar="M", least=1
    )
    accumulate: int = flag(1, "batches per update", metavar="K", least=1)
    batchnorm: str = flag(
        "microbatch",
        "running statistics: of each micro-batch, or of the whole batch",
        choices=("microbatch", "deferred"),
    )
    amp: str = flag("off", "mixed precision", choices=("off", "bf16", "fp16"))
    tf32: str = flag(
        "on",
        "TensorFloat-32 for float32 matrix products and convolutions on GPUs; cudnn: torch's default, in cuDNN only",
        choices=("on", "cudnn", "off"),
    )
    cudnn_benchmark: str = flag(
        "on", "let cuDNN time its convolution algorithms; off: the same choice in every run", choices=("on", "off")
    )
    recompute: bool = flag(False, "keep a stage's inputs only, run its forward again at the backward")
    channels_last: bool = flag(False, "channels-last memory format", tasks=("resnet",))
    compile: bool = flag(False, "torch.compile every stage")
    nan: str = flag(
        "stop",
        "when three losses in a row are not finite: end the run, say so, or neither",
        choices=("stop", "warn", "off"),
    )

    optimizer: str = flag(
        "sgd",
        "update rule",
        group="optimiser",
        choices=("sgd", "adamw", "lars", "lamb", "lbsgd", "adam", "rmsprop", "adagrad", "signum"),
        instead={"bert": "adamw"},
    )
    learning_rate: float = flag(Default(0.1), "after the warm-up", least=0, instead={"bert": Default(1e-4)})
    scale_lr: str = flag(
        "none",
        "multiply the rate with the batches of an update, or with their root",
        choices=("none", "linear", "sqrt"),
    )
    macrobatch_size: int = flag(
        0, "samples per update of lbsgd, over all pipelines; 0: as --accumulate says", least=0, rules=("lbsgd",)
    )
    warmup_strategy: str = flag(
        "linear",
        "how the rate of lbsgd grows to fit its update; lars: every layer has its own",
        choices=("linear", "power2", "sqrt", "lars"),
        rules=("lbsgd",),
    )
    momentum: float = flag(Default(0.9), "of sgd, lars, lbsgd and signum; some synchronisers default to less", least=0)
    nesterov: bool = flag(False, "Nesterov's momentum")
    adam_betas: tuple[float, float] = flag(
        (0.9, 0.999),
        "of adam, adamw and lamb: how slowly their two moments forget",
        convert=parse_betas,
        metavar="B1,B2",
        rules=("adamw", "lamb", "adam"),
    )
    adam_eps: float | None = flag(
        None,
        "added to the root of the second moment (default: adamw 1e-7, lamb 1e-6, adam 1e-8)",
        above=0,
        rules=("adamw", "lamb", "adam"),
    )
    weight_decay: float = flag(5e-4, "L2; for adamw and lamb decoupled", least=0, instead={"bert": 0.01})
    no_decay_norm_bias: bool = flag(False, "no weight decay on norms and biases")
    clip_grad_norm: float | None = flag(None, "largest gradient norm over all stages", above=0)
    lr_schedule: str = flag(
        "reference",
        "what the rate does after the warm-up",
        choices=("reference", "constant", "step", "poly", "cosine", "pieces", "plateau"),
    )
    warmup_epochs: float | None = flag(None, "epochs of warm-up (default: ResNet 1, lbsgd 5)", metavar="N", least=0)
    warmup_steps: int | None = flag(None, "updates of warm-up (default: BERT 2000)", least=0)
    warmup_from: float = flag(
        0.0, "rate from which the warm-up rises", least=0, rules=("sgd", "adamw", "lars", "lamb", "adam")
    )
    lr_milestones: tuple[int, ...] | None = flag(
        None, "epochs at which step acts (default: 1/2, 3/4)", convert=parse_milestones, metavar="A,B"
    )
    lr_factor: float | None = flag(None, "what step and plateau multiply with (default: 0.1)", above=0)
    lr_patience: int | None = flag(None, "validations without a better loss that plateau bears (default: 10)", least=0)
    lr_pieces: str | None = flag(
        None, "of pieces: until which epoch, from which rate to which, as in 23:0.15:3/46:3:0.15", metavar="E:A:B/..."
    )
    lr_power: float | None = flag(None, "of what is left of the run, by which poly falls (default: 2)", above=0)

    sync: str | None = flag(
        None, f"{NAMES} (default: allreduce)", group="replicas", choices=sync_choices, own=True, convert=sync_option
    )
    team: int = flag(
        1,
        "neighbouring pipelines that average gradients before every update and are one replica to others; they are "
        "lost, and come back, together",
        least=1,
        tasks=("resnet",),
    )
    preduce: bool = flag(False, "partial reduce: average weights with whoever is ready (default: all-reduce gradients)")
    adpsgd: bool = flag(False, "AD-PSGD: average pairwise in the background")
    adpsgd_matching: str = flag(
        "async",
        "partners: found while computing, or the reference's perfect matching per step",
        choices=("async", "sync"),
        of=("adpsgd",),
    )
    local_sgd: bool = flag(False, "(post-)local SGD: average weights every --local-steps updates")
    local_steps: int | None = flag(
        None, "updates between averages (H; default: 4, or 1 for those that gossip)", metavar="H", least=1, of=LOCAL
    )
    initial_steps: int = flag(0, "updates before these local steps begin (S)", metavar="S", least=0, of=LOCAL)
    initial_step_method: str = flag(
        "single_process",
        "these: one pipeline's weights, or averaged every time",
        choices=("single_process", "multiple_processes"),
        of=("local_sgd",),
    )
    host_steps: int | None = flag(
        None,
        "updates between averages inside a host; --local-steps then counts across hosts",
        metavar="H1",
        least=1,
        of=("local_sgd",),
    )
    outer: str = flag("none", "outer optimiser of local SGD", choices=("none", "slowmo", "diloco"), of=("local_sgd",))
    outer_momentum: float | None = flag(None, "of the outer optimiser (default: slowmo 0.5, diloco 0.9)", least=0)
    outer_learning_rate: float | None = flag(None, "of the outer optimiser (default: slowmo 1, diloco 0.7)", above=0)
    compressor: str | None = flag(
        None,
        f"what makes gradients small: {NAMES} (default: sign; of powersgd, dgc and ecd_psgd what suits them)",
        also="comm_op",
        choices=COMPRESSORS,
        numbered=True,
        own=True,
        of=COMPRESSING,
    )
    topology: str | None = flag(
        None,
        f"whom replicas gossip with: {NAMES}, or a FILE of edges (default: ring; of relaysum {DEFAULT_TREE})",
        choices=TOPOLOGIES,
        numbered=True,
        own=True,
        file=True,
        convert=canonical_topology_name,
        of=GOSSIPING,
    )
    overlap_steps: int = flag(
        1, "updates that are made while weights are pushed (tau)", metavar="TAU", least=1, of=("osgp",)
    )
    consensus_stepsize: float | str | None = flag(
        None,
        "how far they go towards what they know of each other, gamma (default: what suits the compressor); auto: the "
        "first replica tries some for these neighbours, as heturun tune-consensus does, while the others wait",
        convert=parse_stepsize,
        above=0,
        of=("parallel_choco", "parallel_choco_v", "deep_squeeze", "motef", "beer"),
    )
    motef_lambda: float = flag(0.1, "weight of the newest gradient in MoTEF's momentum", above=0, of=("motef",))
    momentum_order: str | None = flag(
        None, "relative to compression (default: after)", choices=("before", "after"), of=("ef_sgd",), rules=("sgd",)
    )
    compress_together: int = flag(
        0,
        "neighbouring parameters are compressed as one until they have so many numbers (0: each by itself)",
        least=0,
        of=BUCKETING,
    )
    compress_warmup: int = flag(
        0, "updates before dgc sends as little as --compressor says; the paper's: 4 epochs", least=0, of=("dgc",)
    )
    compress_warmup_parts: tuple[float, ...] | None = flag(
        None,
        "what it sends until then, each for as long (default: 1/4, 1/16, 1/64, 1/256)",
        convert=parse_parts,
        metavar="A,B",
        of=("dgc",),
    )
    clip_local_norm: float | None = flag(
        None, "largest gradient norm of a stage; each of N replicas clips to N^-1/2 of it", above=0, of=("dgc",)
    )
    unmasked_momentum: bool = flag(False, "numbers that were sent keep their momentum", of=("dgc",))
    sync_momentum: str = flag(
        "keep",
        "the optimiser's state at an average; quasi-global: it leads where all have gone, for unequal data",
        choices=("keep", "average", "reset", "quasi-global"),
        of=MIXING,
    )
    sync_buffers: bool = flag(False, "average BatchNorm's statistics as well", of=MIXING)
    overlap_sync: bool = flag(
        False, "average during the next step and add the correction afterwards", of=("preduce", "hetpipe")
    )
    replica_transport: str = flag(
        "tcp", "what carries the weights between replicas (nccl: experimental)", choices=("tcp", "nccl"), of=MIXING
    )
    max_group: int = flag(8, "largest group of a partial reduce", least=2, of=("preduce",))
    connect_within: int | None = flag(
        None, "rounds after which groups must have connected all replicas (default: 10 each)", least=1, of=("preduce",)
    )
    wait: str = flag(
        "adaptive",
        "how long a group waits: learnt from arrivals, or the reference's rule",
        choices=("adaptive", "reference"),
        of=("preduce",),
    )
    kvstore: str | None = flag(
        None,
        "MXNet's name for it: local, device, nccl, dist_sync, dist_async, ...",
        also="kv_store",
        group="parameter servers",
        metavar="NAME",
    )
    gc_type: str = flag(
        "none", "gradient compression, MXNet's: 2bit is --compressor 2bit:THRESHOLD", choices=("none", "2bit")
    )
    gc_threshold: float = flag(0.5, "of 2bit: what a sum of gradients over a batch has to come to", above=0)
    wave: int | str | None = flag(
        None,
        "updates that hetpipe pushes at once (default: as many as stages); reference: each one, and pulls after ten",
        convert=parse_wave,
        metavar="N",
        of=("hetpipe",),
    )
    staleness: float | None = flag(
        None,
        "waves that a pipeline may be ahead of the slowest (D), or inf (default: 1)",
        convert=parse_staleness,
        metavar="D",
        of=("hetpipe",),
    )
    push_scale: str = flag(
        "mean",
        "how a pipeline's updates count: as one of P, or in full, as in HetPipe's paper",
        choices=("mean", "sum"),
        of=("hetpipe",),
    )
    check_staleness: bool = flag(
        False, "end the job should weights be older than --staleness allows; say how old they were", of=("hetpipe",)
    )
    async_rule: str = flag(
        "plain",
        "against old gradients: delay compensation, or a lower rate",
        choices=("plain", "dc-asgd", "dc-asgd-adaptive", "staleness-lr"),
        of=("hetpipe", "dist_async"),
    )
    server_balance: str = flag(
        "even",
        "how much each server keeps: as much as others, BytePS' shares for servers with and without workers, or the "
        "stages whose replicas are all on its host",
        choices=("even", "mixed", "local"),
        of=SERVED,
    )
    server_replicas: int = flag(
        1, "servers that keep each part of the weights: fewer than that may be lost", metavar="R", least=1, of=SERVED
    )
    slice_bytes: int | None = flag(
        None, "of a message to a server (default: a 16th of what it keeps, 128 KiB to 4 MiB)", least=64, of=SERVED
    )

    consensus_every: int = flag(
        0, "log the distance between replicas every so many updates; 0: never", least=0, of=ELASTIC
    )

    heartbeat_timeout: float = flag(
        3.0, "seconds of silence after which a pipeline is lost", group="uneven machines", metavar="S", above=0
    )
    min_replicas: int = flag(1, "fewest pipelines to go on with", least=1, of=ELASTIC)
    hetero: str | None = flag(
        None,
        "simulated stragglers: seconds, NAME[:scale=X] of config/hetero, a profile as name:args, or FILE.yml",
        metavar="PROFILE",
    )
    emulate: str | None = flag(
        None, "wait instead of computing: FORWARD_MS,BACKWARD_MS[,PARAMETERS_MB]", metavar="MS,MS[,MB]"
    )

    name: str = flag("", "of the run in TensorBoard (default: the time)", group="what is left behind")
    runs: str = flag("runs", "folder of TensorBoard's runs", metavar="DIR")
    metrics: str | None = flag(None, "JSON lines: one object per window, epoch and validation", metavar="FILE")
    out: str = flag("out", "folder of the summary, timeline, loss curve and trace", metavar="DIR")
    trace_steps: int = flag(4, "last updates shown in the timeline", least=1)
    trace: str | None = flag(
        None, "every rank leaves there what it did and when: heturun trace DIR says what it waited for", metavar="DIR"
    )
    disp_batches: int = flag(20, "batches between speed lines", least=1)
    log_level: str | None = flag(
        None, "least severe messages to print (default: info)", choices=("debug", "info", "warning", "error")
    )
    checkpoint: str | None = flag(None, "folder of checkpoints, one per epoch", metavar="DIR")
    checkpoint_every: int = flag(0, "also one every so many updates; 0: epochs only", least=0)
    keep: int = flag(3, "checkpoints to keep", metavar="K", least=1)
    checkpoint_errors: str = flag(
        "warn", "when one cannot be written: warn and try again at the next stop, or stop", choices=("warn", "stop")
    )
    resume: str | None = flag(
        None, "go on from the newest checkpoint in DIR (default: --checkpoint's)", metavar="DIR", alone=""
    )
    export: str | None = flag(None, "write the trained weights as safetensors", metavar="FILE")

    def __post_init__(self) -> None:
        check_values(self, FLAGS, tasks=TASKS)
        check_model(self, FLAGS)
        check_schedule(self, splits_batches=self.pipeline in SPLITTING)
        check_learning_rate(self, FLAGS)
        check_replicas(self, FLAGS, splits_batches=self.pipeline in SPLITTING)
        check_simulated(self)
        check_files(self)

    @property
    def num_microbatches(self) -> int:
        """Micro-batches per batch: as given; else 4 where a batch is split (fewer in a tiny one), else 1."""
        if self.microbatches is not None:
            return self.microbatches
        return min(DEFAULT_MICROBATCHES, self.batch_size) if self.pipeline in SPLITTING else 1

    @property
    def num_stages_per_worker(self) -> int:
        """Stages of the model on each worker: as given; else 2 for interleaved, else 1."""
        return self.stages_per_worker or (2 if self.pipeline == "interleaved" else 1)

    @property
    def synchroniser(self) -> str:
        """What keeps the replicas together: a name of `pipeline.sync.registry`, or FILE.py:NAME."""
        return chosen(lambda field: getattr(self, field, None))

    @property
    def elastic(self) -> bool:
        """Whether replicas mix weights, and so may be lost: with every synchroniser but all-reduce.

        One in a file of the user's own may say that none may be lost: `pipeline.sync.registry.is_elastic`.
        """
        return is_plugin(self.synchroniser) or self.synchroniser in ELASTIC

    @property
    def resume_directory(self) -> str | None:
        """The folder to resume from, or None for a fresh start: a bare --resume means --checkpoint's."""
        return self.checkpoint if self.resume == "" else self.resume

    @property
    def model_options(self) -> dict[str, Any]:
        """What the model is told beside its data."""
        return {name: getattr(self, name) for name in options_of(self.model)}

    def warmup_updates(self, updates_per_epoch: int) -> int:
        """Updates of warm-up: as given, or the reference's (ResNet 1 epoch, BERT 2000 updates; lbsgd 5 epochs)."""
        if self.warmup_strategy == "lars":
            return 0
        if self.warmup_steps is not None:
            return self.warmup_steps
        if self.warmup_epochs is not None:
            return round(self.warmup_epochs * updates_per_epoch)
        if self.optimizer == "lbsgd":
            return round(LBSGD_WARMUP_EPOCHS * updates_per_epoch)
        return BERT_WARMUP_STEPS if self.task == "bert" else round(RESNET_WARMUP_EPOCHS * updates_per_epoch)

    def to_values(self) -> dict[str, Any]:
        """The settings as JSON-able values, for a checkpoint or a report; `flags.from_values` reads them."""
        return to_values(self)


FLAGS = tuple(flags_of(Settings))


def default_settings(task: str) -> Settings:
    """The settings of a task ("resnet" or "bert") whose command line is empty."""
    return Settings(task=task, **{each.field: each.instead[task] for each in FLAGS if task in each.instead})
