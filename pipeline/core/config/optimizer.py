"""Configs of the optimiser and of the learning-rate schedule."""

import math
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple, override

from pipeline.core.config.base import FIT
from pipeline.core.config.training import TrainingConfig
from pipeline.core.options.default import Default
from pipeline.core.options.flags import flag, flags_of, option
from pipeline.core.options.needs import Need
from pipeline.core.options.piecewise_lr import parse_lr_pieces
from pipeline.core.options.value_parsers import parse_betas, parse_milestones
from pipeline.errors import UserError

BERT_WARMUP_STEPS = 2000
RESNET_WARMUP_EPOCHS = 1.0
LBSGD_WARMUP_EPOCHS = 5.0
WARMUP_LENGTHS = ("warmup_epochs", "warmup_steps", "warmup_ratio")  # at most one of these fields may be given
_NESTEROV = "--nesterov needs --optimizer sgd and a --momentum above 0"


class OptimizerEntry(NamedTuple):
    """A value of `--optimizer`, which `stage/optim/factory.py` builds.

    Attributes:
        server_state: the keys of the optimiser's state per weight; None if it cannot run on parameter servers.
        usual_rate: the order of magnitude of its learning rates. Optimisers with equal values can share a preset's lr.
        decouples_decay: whether --weight-decay shrinks the weights directly, and is not added to the gradient.
    """

    help: str
    server_state: tuple[str, ...] | None
    usual_rate: float = 1e-3
    decouples_decay: bool = False


_MOMENTUM = ("momentum_buffer",)
_MOMENTS = ("exp_avg", "exp_avg_sq", "step")
OPTIMIZERS = {
    "sgd": OptimizerEntry(
        "SGD with momentum, or with Nesterov momentum under `--nesterov` (Sutskever et al., 2013)",
        _MOMENTUM,
        usual_rate=0.1,
    ),
    "adamw": OptimizerEntry(
        "Adam with decoupled weight decay (Loshchilov and Hutter, 2019); eps defaults to 1e-7, as in SDPipe",
        _MOMENTS,
        decouples_decay=True,
    ),
    "lars": OptimizerEntry(
        "LARS (You et al., 2017): SGD with a layer-wise trust ratio, for large batches", ("velocity",), usual_rate=5.0
    ),
    "lamb": OptimizerEntry(
        "LAMB (You et al., 2020): Adam with a layer-wise trust ratio, for large batches; eps defaults to 1e-6",
        _MOMENTS,
        decouples_decay=True,
    ),
    "lbsgd": OptimizerEntry(
        "MXNet's large-batch SGD: a learning-rate warm-up (Goyal et al., 2017), or layer-wise rates (You et al., "
        "2017) under `--warmup-strategy lars`",
        _MOMENTUM,
        usual_rate=0.05,  # learning rate for one batch, since lbsgd scales the rate itself
    ),
    "adam": OptimizerEntry(
        "Adam (Kingma and Ba, 2015), with weight decay added to the gradient; eps defaults to 1e-8", _MOMENTS
    ),
    "rmsprop": OptimizerEntry(
        "RMSprop (Tieleman and Hinton, 2012) with a smoothing constant of 0.9", ("square_avg", "step")
    ),
    "adagrad": OptimizerEntry("Adagrad (Duchi et al., 2011), as in MXNet", ("sum",), usual_rate=0.01),
    "signum": OptimizerEntry(
        "Signum (Bernstein et al., 2018): steps by the sign of the momentum, as in MXNet", _MOMENTUM
    ),
    "muon": OptimizerEntry(
        "Muon (Jordan et al., 2024) for hidden weight matrices, and `adamw` for all other parameters",
        None,
        decouples_decay=True,
    ),
    "adamw8bit": OptimizerEntry(
        "`adamw` with 8-bit moments (Dettmers et al., 2022); needs bitsandbytes", None, decouples_decay=True
    ),
}
ADAM_LIKE = ("adamw", "lamb", "adam", "muon", "adamw8bit")


def _under_schedule(field: str, *schedules: str) -> tuple[Need]:
    problem = f"{option(field)} has no effect with --lr-schedule {{other}}: only {' or '.join(schedules)} uses it"
    return (Need.one_of("lr_schedule", schedules, problem),)


@dataclass(frozen=True, kw_only=True)
class OptimizerConfig(TrainingConfig):
    """The optimiser and its hyperparameters."""

    optimizer: str = flag(
        "sgd",
        "optimiser",
        group="optimiser",
        choices=tuple(OPTIMIZERS),
        plugin=True,
        task_defaults={"bert": "adamw"},
    )
    learning_rate: float = flag(
        Default(0.1), "learning rate after the warm-up", ge=0, task_defaults={"bert": Default(1e-4)}
    )
    momentum: float = flag(
        Default(0.9),
        "momentum of sgd, lars, lbsgd, signum and muon (0.95 for muon); some synchronisers use a lower default",
        ge=0,
    )
    nesterov: bool = flag(False, "use Nesterov momentum", needs=(Need.one_of("optimizer", ["sgd"], _NESTEROV),))
    adam_betas: tuple[float, float] = flag(
        (0.9, 0.999),
        "decay rates of the two moments of adam, adamw, adamw8bit, lamb and muon's AdamW",
        convert=parse_betas,
        metavar="B1,B2",
        requires_optimizer=ADAM_LIKE,
    )
    adam_eps: float | None = flag(
        None,
        "epsilon in the denominator of the update (default: adamw, adamw8bit and muon 1e-7, lamb 1e-6, adam 1e-8)",
        gt=0,
        requires_optimizer=ADAM_LIKE,
    )
    weight_decay: float = flag(
        5e-4,
        "weight decay: decoupled for adamw, adamw8bit, lamb and muon, else an L2 penalty",
        ge=0,
        task_defaults={"bert": 0.01},
    )
    no_decay_norm_bias: bool = flag(False, "disable weight decay for normalisation layers and biases")
    clip_grad_norm: float | None = flag(None, "clip the gradient to this L2 norm, taken over all stages", gt=0)
    macrobatch_size: int = flag(
        0,
        "samples per step of lbsgd over all pipelines; 0: use --accumulate",
        ge=0,
        requires_optimizer=("lbsgd",),
        replaces=("accumulate", "global_batch"),
    )
    warmup_strategy: str = flag(
        "linear",
        "shape of lbsgd's learning-rate warm-up for large batches; lars uses layer-wise rates instead of a warm-up",
        choices=("linear", "power2", "sqrt", "lars"),
        requires_optimizer=("lbsgd",),
    )

    @override
    def __post_init__(self) -> None:
        super().__post_init__()
        if self.momentum >= 1:
            raise UserError(f"--momentum {self.momentum:g}: expected a number that is at least 0 and less than 1")
        if self.macrobatch_size and self.accumulate > 1:
            raise UserError(
                f"--macrobatch-size {self.macrobatch_size} and --accumulate {self.accumulate} both set the number of "
                "samples per step; use only one of them",
                options=("macrobatch_size", "accumulate"),
            )
        if self.macrobatch_size and self.global_batch:
            raise UserError(
                "--macrobatch-size and --global-batch both set the number of samples per step; use only one of them",
                options=("macrobatch_size", "global_batch"),
            )
        if self.nesterov and self.momentum == 0:
            raise UserError(_NESTEROV, options=("nesterov", "momentum"))
        if not all(0 <= beta < 1 for beta in self.adam_betas):
            text = ",".join(f"{beta:g}" for beta in self.adam_betas)
            raise UserError(
                f"--adam-betas {text}: expected two numbers that are at least 0 and less than 1, as in 0.9,0.999"
            )
        for declared in flags_of(type(self)):
            if not declared.suits_optimizer(self.optimizer) and getattr(self, declared.field) != declared.default:
                optimizers = " or ".join(declared.requires_optimizer)
                raise UserError(
                    f"{option(declared.field)} needs --optimizer {optimizers}", options=(declared.field, "optimizer")
                )


@dataclass(frozen=True, kw_only=True)
class LearningRateConfig(OptimizerConfig):
    """Warm-up, decay and scaling of the learning rate.

    Attributes:
        rate_batch: the global batch that a preset's learning rate is meant for; None if --scale-lr starts from one
            batch.
    """

    rate_batch: int | None = None
    lr_schedule: str = flag(
        "reference",
        "learning-rate schedule after the warm-up; 'reference' follows SDPipe: constant for BERT, step decay for "
        "other models",
        group="learning-rate schedule",
        choices=("reference", "constant", "linear", "step", "poly", "cosine", "pieces", "plateau"),
    )
    scale_lr: str = flag(
        "none",
        "multiply the learning rate by the number of batches per step, or by its square root; "
        "for a preset's learning rate, that number is your global batch size divided by the preset's, and the "
        "default is linear under SGD, else sqrt",
        choices=("none", "linear", "sqrt"),
    )
    warmup_epochs: float | None = flag(
        None,
        "warm-up length in epochs (default: 1 for ResNet, 5 with lbsgd)",
        metavar="N",
        ge=0,
        replaces=WARMUP_LENGTHS,
    )
    warmup_steps: int | None = flag(
        None, "warm-up length in steps (default: 2000 for BERT)", ge=0, replaces=WARMUP_LENGTHS
    )
    warmup_ratio: float | None = flag(
        None, "warm-up length as a fraction of all steps", metavar="R", ge=0, replaces=WARMUP_LENGTHS
    )
    warmup_from: float = flag(
        0.0,
        "learning rate at the start of the warm-up",
        ge=0,
        requires_optimizer=("sgd", "adamw", "lars", "lamb", "adam", "muon", "adamw8bit"),
    )
    lr_milestones: tuple[int, ...] | None = flag(
        None,
        "epochs at which the step schedule decays (default: 1/2 and 3/4 of the run)",
        convert=parse_milestones,
        metavar="A,B",
        needs=_under_schedule("lr_milestones", "step"),
    )
    lr_factor: float | None = flag(
        None,
        "decay factor of the step and plateau schedules (default: 0.1)",
        gt=0,
        needs=_under_schedule("lr_factor", "step", "plateau"),
    )
    lr_patience: int | None = flag(
        None,
        "validations without improvement before the plateau schedule lowers the learning rate (default: 10)",
        ge=0,
        needs=_under_schedule("lr_patience", "plateau"),
    )
    lr_pieces: str | None = flag(
        None,
        "segments for --lr-schedule pieces, each END_EPOCH:START_LR:END_LR[:SHAPE], as in 23:0.15:3/46:3:0.15",
        metavar="E:A:B/...",
        needs=_under_schedule("lr_pieces", "pieces"),
    )
    lr_power: float | None = flag(
        None, "exponent of the poly schedule (default: 2)", gt=0, needs=_under_schedule("lr_power", "poly")
    )

    @override
    def __post_init__(self) -> None:
        super().__post_init__()
        self._check_warmup()
        self._check_decay()

    def warmup_updates(self, updates_per_epoch: int) -> int:
        """Return the warm-up length in steps: as given, else 1 epoch (ResNet), 2000 (BERT) or 5 epochs (lbsgd)."""
        if self.warmup_strategy == "lars":
            return 0
        if self.warmup_steps is not None:
            return self.warmup_steps
        if self.warmup_ratio is not None:
            steps = self.max_steps if self.steps_set_length and self.max_steps else self.epochs * updates_per_epoch
            return math.ceil(self.warmup_ratio * steps)
        if self.warmup_epochs is not None:
            return round(self.warmup_epochs * updates_per_epoch)
        if self.optimizer == "lbsgd":
            return round(LBSGD_WARMUP_EPOCHS * updates_per_epoch)
        if self.task == FIT:
            return 0
        return BERT_WARMUP_STEPS if self.task == "bert" else round(RESNET_WARMUP_EPOCHS * updates_per_epoch)

    def _check_warmup(self) -> None:
        if self.optimizer == "lbsgd" and self.scale_lr != "none":
            raise UserError(
                f"--scale-lr {self.scale_lr} cannot be used with --optimizer lbsgd, which scales the learning rate "
                "itself; remove it"
            )
        lengths = [name for name in WARMUP_LENGTHS if getattr(self, name) is not None]
        length_flags = [option(name) for name in lengths]
        if length_flags and self.warmup_strategy == "lars":
            raise UserError(
                f"{length_flags[0]} cannot be used with --warmup-strategy lars, which has no warm-up; remove it",
                options=(lengths[0], "warmup_strategy"),
            )
        if len(length_flags) > 1:
            raise UserError(f"{length_flags[0]} and {length_flags[1]} cannot be combined; use only one of them")
        if (self.warmup_ratio or 0) > 1:
            raise UserError(
                f"--warmup-ratio {self.warmup_ratio:g}: expected 0 to 1; use --warmup-steps for a number of steps"
            )

    def _check_decay(self) -> None:
        if self.lr_schedule == "plateau":
            if not self.validate_every:
                raise UserError(
                    "--lr-schedule plateau needs the validation loss, but --validate-every is 0; set it to 1"
                )
            if (self.lr_factor or 0) >= 1:
                raise UserError(
                    f"--lr-factor {self.lr_factor:g}: the learning rate would not decrease on a plateau; try 0.1",
                    options=("lr_factor", "lr_schedule"),
                )
        if self.lr_schedule == "pieces":
            if self.lr_pieces is None:
                raise UserError("--lr-schedule pieces needs --lr-pieces; try 23:0.15:3/46:3:0.15")
            parse_lr_pieces(self.lr_pieces)
        epochs = self.lr_milestones
        if epochs is not None and (not epochs or epochs[0] < 1 or any(b <= a for a, b in pairwise(epochs))):
            text = ",".join(map(str, epochs))
            raise UserError(f"--lr-milestones {text}: expected increasing epochs of at least 1, as in 30,60,90")
