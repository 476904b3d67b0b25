"""ChocoSGD's command line on heturun: flag translation, log format and real jobs."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from pipeline.cli import parse_bert, parse_resnet
from pipeline.compat.chocosgd import hostfile, log_format
from pipeline.compat.chocosgd.flags import FLAGS, parse
from pipeline.compat.chocosgd.model_size import message_bytes, parameter_sizes
from pipeline.compat.chocosgd.translate import ChocoJob, translate
from pipeline.core.peers import Group
from pipeline.errors import UserError
from pipeline.placement import load_placement
from pipeline.settings import Settings
from pipeline.sync import make_synchroniser
from pipeline.sync.comm_ops import Exchange, ReplicaContext
from pipeline.sync.registry import LOCAL
from pipeline.train.lr.schedules import make_learning_rate
from tests.conftest import search, thorough
from tests.helpers.heturun_jobs import ROOT, clean_environment
from tests.unit.datasets.test_images import with_cifar10
from tests.unit.zoo.test_lstm import write_text

pytestmark = pytest.mark.forkable

README = """
    --arch resnet20 --optimizer parallel_choco --avg_model True --experiment demo --manual_seed 6
    --data cifar10 --pin_memory True --batch_size 128 --base_batch_size 64 --num_workers 2
    --num_epochs 300 --partition_data random --reshuffle_per_epoch True --stop_criteria epoch
    --n_mpi_process 16 --n_sub_process 1 --world 0,0,0,0,0,0,0,0,0,0,0,0,0,0,0,0 --on_cuda True --use_ipc False
    --lr 0.1 --lr_scaleup True --lr_warmup True --lr_warmup_epochs 5
    --lr_scheduler MultiStepLR --lr_decay 0.1 --lr_milestones 150,225
    --comm_op sign --consensus_stepsize 0.5 --compress_ratio 0.9 --quantize_level 16 --is_biased True
    --weight_decay 1e-4 --use_nesterov True --momentum_factor 0.9
    --hostfile hostfile --graph_topology ring --track_time True --display_tracked_time True
    --python_path python3 --mpi_path ~/.openmpi/
"""
LANGUAGE_MODEL = "--arch rnn_lm --data wikitext2"
CHOCO = "--optimizer parallel_choco --graph_topology ring --n_mpi_process 4 --comm_op"
DGC_WARMUP = "--optimizer dgc --comm_op top-k --keep_ratio 0.01 --compress_warmup_epochs 2 --compress_warmup_values"
STRICT = "--lr_schedule_scheme strict --lr_fields 0.1,0.2 --lr_scale_indicators 0"
CONVEX = "--lr_schedule_scheme custom_convex_decay --lr_gamma 1 --lr_mu 1 --lr_alpha 1"
LAUNCH_FLAGS = {
    "data_dir",
    "work_dir",
    "hostfile",
    "world",
    "on_cuda",
    "checkpoint_index",
}  # read by run.py before translation
EXAMPLES = {  # flag -> a non-default value, and the flags that it needs to have an effect
    "arch": ("resnet56", ""),
    "norm": ("group", ""),
    "drop_rate": ("0.1", ""),
    "densenet_growth_rate": ("24", ""),
    "densenet_bc_mode": ("yes", ""),
    "densenet_compression": ("0.6", ""),
    "wideresnet_widen_factor": ("10", ""),
    "rnn_n_hidden": ("650", ""),
    "rnn_n_layers": ("3", ""),
    "rnn_bptt_len": ("30", ""),
    "rnn_clip": ("0.4", ""),
    "rnn_use_pretrained_emb": ("no", LANGUAGE_MODEL),
    "rnn_tie_weights": ("no", LANGUAGE_MODEL),
    "rnn_weight_norm": ("yes", ""),
    "data": ("cifar100", ""),
    "use_lmdb_data": ("yes", ""),
    "partition_data": ("sorted", ""),
    "reshuffle_per_epoch": ("yes", "--partition_data random"),
    "pin_memory": ("no", ""),
    "num_workers": ("1", ""),
    "stop_criteria": ("iteration", ""),
    "num_epochs": ("3", ""),
    "num_iterations": ("100", "--stop_criteria iteration"),
    "batch_size": ("32", ""),
    "base_batch_size": ("64", ""),
    "manual_seed": ("7", ""),
    "lr": ("0.2", ""),
    "lr_scaleup": ("yes", "--n_mpi_process 4"),
    "lr_scaleup_type": ("sqrt", "--n_mpi_process 4 --lr_scaleup yes"),
    "lr_scaleup_factor": ("7", "--n_mpi_process 4 --lr_scaleup yes"),
    "lr_scaleup_init_lr": ("0.1", ""),
    "lr_warmup": ("yes", ""),
    "lr_warmup_epochs": ("3", "--lr_warmup yes"),
    "lr_warmup_epochs_upper_bound": ("3", "--lr_warmup yes"),
    "lr_schedule_scheme": ("custom_one_cycle", ""),
    "lr_change_epochs": ("2,3", "--lr_schedule_scheme custom_multistep"),
    "lr_scheduler": ("ExponentialLR", ""),
    "lr_milestones": ("2,3", ""),
    "lr_decay": ("0.5", "--lr_milestones 2,3"),
    "lr_patience": ("3", ""),
    "lr_fields": ("0,1", STRICT),
    "lr_scale_indicators": ("1", STRICT),
    "lr_onecycle_low": ("0.1", "--lr_schedule_scheme custom_one_cycle"),
    "lr_onecycle_high": ("2", "--lr_schedule_scheme custom_one_cycle"),
    "lr_onecycle_extra_low": ("0.1", "--lr_schedule_scheme custom_one_cycle"),
    "lr_onecycle_num_epoch": ("40", "--lr_schedule_scheme custom_one_cycle"),
    "lr_gamma": ("2", CONVEX),
    "lr_mu": ("2", CONVEX),
    "lr_alpha": ("2", CONVEX),
    "momentum_factor": ("0.5", ""),
    "use_nesterov": ("yes", ""),
    "weight_decay": ("0", ""),
    "clip_grad": ("yes", "--clip_grad_val 1"),
    "clip_grad_val": ("2", "--clip_grad yes --clip_grad_val 1"),
    "adam_beta_1": ("0.8", ""),
    "adam_beta_2": ("0.8", ""),
    "adam_eps": ("0.1", ""),
    "local_adam_memory_treatment": ("x", ""),
    "optimizer": ("ef_sign_sgd", "--n_mpi_process 4"),
    "graph_topology": ("ring", "--n_mpi_process 4"),
    "comm_algo": ("x", ""),
    "comm_op": ("top-k", f"--keep_ratio 0.1 {CHOCO} sign"),
    "compress_ratio": ("0.9", f"--compress_ratio 0.5 {CHOCO} top-k"),
    "keep_ratio": ("0.1", f"--keep_ratio 0.5 {CHOCO} top-k"),
    "quantize_level": ("4", f"--quantize_level 8 {CHOCO} quantize_qsgd"),
    "is_biased": ("yes", f"--quantize_level 8 {CHOCO} quantize_qsgd"),
    "compress_warmup_epochs": ("3", "--optimizer dgc --n_mpi_process 4 --comm_op top-k --keep_ratio 0.1"),
    "compress_warmup_values": ("0.1", ""),
    "consensus_stepsize": ("0.1", f"{CHOCO} sign"),
    "evaluate_consensus": ("yes", f"{CHOCO} sign"),
    "majority_vote": ("yes", "--optimizer sign_sgd --n_mpi_process 4"),
    "mask_momentum": ("yes", ""),
    "local_step": ("8", "--n_mpi_process 4"),
    "turn_on_local_step_from": ("3", "--local_step 4 --n_mpi_process 4"),
    "avg_model": ("no", ""),
    "evaluate_avg": ("no", ""),
    "evaluate": ("yes", ""),
    "eval_freq": ("3", ""),
    "summary_freq": ("3", ""),
    "train_fast": ("yes", ""),
    "track_time": ("yes", "--display_tracked_time yes"),
    "track_detailed_time": ("yes", ""),
    "display_tracked_time": ("yes", ""),
    "checkpoint": ("elsewhere", ""),
    "resume": ("elsewhere", ""),
    "save_all_models": ("yes", ""),
    "save_some_models": ("1,2", ""),
    "timestamp": ("1", ""),
    "user": ("me", ""),
    "project": ("mine", ""),
    "experiment": ("first", ""),
    "n_mpi_process": ("4", ""),
    "n_sub_process": ("2", ""),
    "backend": ("gloo", ""),
    "launcher": ("local", ""),
    "mpi_env": ("NCCL_DEBUG=INFO", ""),
    "mpi_path": ("/opt", ""),
    "use_ipc": ("yes", ""),
    "comm_device": ("cpu", ""),
    "local_rank": ("1", ""),
    "remote_exec": ("yes", ""),
    "python_path": ("python3", ""),
    "clean_python": ("yes", ""),
}


def job(line: str, *, samples: int = 50_000, cores: int = 64, gpus: int = 0) -> ChocoJob:
    return translate(parse(line.split()), samples=samples, started="now", cores=cores, gpus=gpus)


def settings(line: str) -> Settings:
    """Translate a ChocoSGD command line and parse the result as train_resnet.py does."""
    return parse_resnet(job(line).options)


@pytest.mark.parametrize("flag", [flag for flag in FLAGS if flag not in LAUNCH_FLAGS])
def test_no_flag_is_silently_ignored(flag: str) -> None:
    """Each flag changes the job, adds a remark, or is rejected by name."""
    value, rest = EXAMPLES[flag]
    before = job(rest)
    for spelling in (flag, flag.replace("_", "-")):
        try:
            assert job(f"{rest} --{spelling} {value}") != before
        except UserError as error:
            assert str(error).startswith(f"--{flag} {parse([f'--{flag}', value])[flag]}: "), error
            assert ";" in str(error), "it tells what to do"


def test_readme_command_translates_to_sign_choco_on_a_ring() -> None:
    made = settings(README)
    assert (made.model, made.dataset, made.epochs, made.batch_size) == ("choco-resnet20", "cifar10", 300, 128)
    assert (made.sync, made.topology, made.compressor, made.consensus_stepsize) == (
        "parallel_choco",
        "ring",
        "sign",
        0.5,
    )
    assert made.learning_rate == pytest.approx(0.1 / 64 * 128 * 3), "three are in a neighbourhood of the ring"
    assert (made.warmup_epochs, made.lr_milestones, made.lr_factor) == (5, (150, 225), 0.1)
    assert (made.momentum, made.nesterov, made.weight_decay, made.seed) == (0.9, True, 1e-4, 6)


@pytest.mark.parametrize(
    ("line", "sync", "compressor"),
    [
        ("--optimizer sgd", "allreduce", None),
        ("--optimizer sgd --graph_topology torus", "d_psgd", None),
        ("--optimizer sgd --local_step 8", "local_sgd", None),
        ("--optimizer ef_sign_sgd", "ef_sign_sgd", "sign"),
        ("--optimizer dgc --comm_op top-k --keep_ratio 0.01", "dgc", "top-k:0.01"),
        (f"{CHOCO} compress_top_k --compress_ratio 0.99", "parallel_choco", "top-k:0.01"),
        (f"{CHOCO} top-k --keep_ratio 0.01", "parallel_choco", "top-k:0.01"),
        (f"{CHOCO} random-k --keep_ratio 0.01", "parallel_choco", "random-k:0.01"),
        (f"{CHOCO} random-k --keep_ratio 0.01 --is_biased no", "parallel_choco", "random-k-unbiased:0.01"),
        (f"{CHOCO} quantize_qsgd --quantize_level 8 --is_biased yes", "parallel_choco", "qsgd-biased:9"),
        (f"{CHOCO} sign+norm --optimizer parallel_choco_v", "parallel_choco_v", "sign"),
        ("--optimizer powersgd", "powersgd", "low-rank:4"),
        ("--optimizer sign_sgd", "sign_sgd", None),
        ("--optimizer sign_sgd --majority_vote yes", "signum", None),
        ("--optimizer relaysum", "relaysum", None),
        *((f"--optimizer {name}", name, None) for name in ("signum", "sgp", "osgp", "d2")),
        *((f"--optimizer {name} --local_step 4", name, None) for name in LOCAL if name.startswith("local_")),
    ],
)
def test_optimizers_and_comm_ops_map_to_synchronisers_and_compressors(
    line: str, sync: str, compressor: str | None
) -> None:
    made = settings(f"--n_mpi_process 9 {line}")
    assert (made.sync, made.compressor) == (sync, compressor)
    if "unbiased" not in (compressor or ""):
        make_synchroniser(made).describe(1, 9)  # raises where they do not go together


def test_default_momentum_and_stepsize_depend_on_the_optimizer() -> None:
    """ChocoSGD's default momentum and consensus step size (0.9) suit CHOCO; BEER diverges with them."""
    line = "--graph_topology ring --n_mpi_process 4 --comm_op sign --optimizer"
    found = {name: settings(f"{line} {name}") for name in ("parallel_choco", "beer", "motef")}
    shown = {name: (made.momentum, made.consensus_stepsize) for name, made in found.items()}
    assert shown == {"parallel_choco": (0.9, 0.9), "beer": (0.0, None), "motef": (0.0, None)}
    asked = settings(f"{line} beer --momentum_factor 0.5 --consensus_stepsize 0.1")
    assert (asked.momentum, asked.consensus_stepsize) == (0.5, 0.1)
    voting = job("--n_mpi_process 4 --optimizer signum --momentum_factor 0.9 --use_nesterov yes")
    assert parse_resnet(voting.options).momentum == 0 and "vote uses a fixed momentum of 0.9" in " ".join(
        voting.remarks
    )


@pytest.mark.parametrize("optimizer", ["sgd", "sgd --graph_topology ring", "local_sgd", "local_ef_sign_sgd"])
def test_local_steps_start_at_the_requested_epoch(optimizer: str) -> None:
    """50,000 samples, 4 workers and batches of 125 give 100 steps per epoch; before epoch 150 every step syncs."""
    line = f"--n_mpi_process 4 --batch_size 125 --local_step 16 --turn_on_local_step_from 150 --optimizer {optimizer}"
    sync = make_synchroniser(settings(line))
    exchanging = [step for step in range(14_990, 15_050) if sync.scope(step) is not None]
    assert exchanging == [*range(14_990, 15_001), 15_008, 15_024, 15_040]


def test_dgc_masks_momentum_only_on_request() -> None:
    line = "--optimizer dgc --comm_op top-k --keep_ratio 0.01 --n_mpi_process 4"
    assert settings(line).unmasked_momentum and not settings(f"{line} --mask_momentum True").unmasked_momentum


def test_only_imagenet_is_read_from_lmdb() -> None:
    assert settings("--arch resnet50 --data imagenet --use_lmdb_data True").dataset == "imagenet-lmdb"
    assert "--use_lmdb_data: no effect with --data cifar10" in job("--use_lmdb_data True").remarks


def test_deep_gradient_compression_clips_and_warms_up() -> None:
    line = "--optimizer dgc --comm_op top-k --keep_ratio 0.01 --n_mpi_process 4 --batch_size 125 --clip_grad yes"
    made = settings(f"{line} --clip_grad_val 2 --use_nesterov yes --compress_warmup_epochs 4")
    assert (made.clip_local_norm, made.clip_grad_norm, made.nesterov, made.compress_warmup) == (2.0, None, True, 400)
    make_synchroniser(made)


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (CONVEX, [1, 1 / 2, 1 / 3, 1 / 4]),
        ("--lr_scheduler ExponentialLR --lr_decay 0.5 --lr 0.8", [0.8, 0.4, 0.2, 0.1]),
        ("--lr_schedule_scheme custom_one_cycle --lr_onecycle_num_epoch 4", [0.15, 1.575, 3, 1.575]),
        (f"{STRICT} --lr_change_epochs 2 --lr_fields 0,1/1,0 --lr_scale_indicators 0,1", [0, 0.5, 1, 0.25]),
    ],
)
def test_learning_rate_schedules_match_chocosgd(line: str, expected: list[float]) -> None:
    """Checks the learning rate at the start of each of four epochs."""
    rate = make_learning_rate(settings(f"{line} --num_epochs 4"), updates_per_epoch=10)
    assert [rate(10 * epoch) for epoch in range(4)] == pytest.approx(expected)


@pytest.mark.parametrize(
    ("line", "model", "dropout"),
    [
        ("--arch resnet56", "choco-resnet56", 0.0),
        ("--arch resnet50 --data imagenet", "resnet50", 0.0),
        ("--arch wideresnet28 --drop_rate 0.3", "wrn-28-4", 0.3),
        ("--arch densenet100 --densenet_bc_mode yes --densenet_growth_rate 24", "densenet-bc-100-24", 0.0),
        ("--arch vgg16_bn --drop_rate 0.5 --data fashion-mnist", "choco-vgg16_bn", 0.5),
    ],
)
def test_architectures_map_to_models(line: str, model: str, dropout: float) -> None:
    made = settings(line)
    assert (made.model, made.dropout) == (model, dropout)
    assert not any("no effect with --arch" in text_line for text_line in job(line).remarks)
    assert any(
        "--wideresnet_widen_factor: no effect with" in text_line
        for text_line in job("--wideresnet_widen_factor 2").remarks
    )


def test_rnn_lm_translates_to_an_lstm_job() -> None:
    """The command that ChocoSGD ships."""
    made = parse_bert(
        job(
            f"{LANGUAGE_MODEL} --rnn_n_hidden 650 --rnn_n_layers 3 --rnn_bptt_len 30 --rnn_clip 0.4 --drop_rate 0.40 "
            "--rnn_use_pretrained_emb False --rnn_tie_weights True --batch_size 32 --base_batch_size 24 "
            "--num_epochs 300 --n_mpi_process 32 --graph_topology social --lr 2.5 --lr_scaleup True --lr_warmup True "
            "--lr_schedule_scheme custom_multistep --lr_change_epochs 150,225 --weight_decay 0 --use_nesterov False "
            "--momentum_factor 0 --optimizer parallel_choco_v --comm_op sign"
        ).options
    )
    assert (made.model, made.dataset, made.sequence_length) == ("lstm-3-650", "wikitext2", 30)
    assert (made.dropout, made.clip_grad_norm, made.untied, made.optimizer) == (0.4, 0.4, False, "sgd")
    assert (made.sync, made.learning_rate) == ("parallel_choco_v", pytest.approx(2.5 * 32 / 24 * (1 + 2 * 89 / 32)))


def test_warmup_rises_from_lr_to_the_scaled_lr() -> None:
    """lr0 + (lr - lr0) e / W, where e is counted before the step; 10 steps an epoch, W 5."""
    line = "--lr 0.1 --base_batch_size 64 --batch_size 128 --lr_warmup yes"
    rate = make_learning_rate(settings(line), updates_per_epoch=10)
    assert [rate(step) for step in (0, 24, 49, 50)] == pytest.approx([0.102, 0.15, 0.2, 0.2])
    lower = make_learning_rate(settings(f"{line} --lr_scaleup_init_lr 0.05"), updates_per_epoch=10)
    assert [lower(step) for step in (0, 49)] == pytest.approx([0.053, 0.2])


def test_partition_data_maps_to_data_partitions() -> None:
    assert settings("--partition_data dirichlet:0.1").partition_data == "dirichlet:0.1"
    assert settings("--partition_data random").partition_data == "fixed", "each keeps its part, as there"
    again = settings("--partition_data random --reshuffle_per_epoch yes")
    assert again.partition_data == settings("").partition_data == "random"


def test_sub_processes_form_a_team_that_splits_the_batch() -> None:
    line = "--optimizer sgd --graph_topology ring --n_mpi_process 4 --batch_size 64 --lr_scaleup yes"
    single = settings(line)
    several = settings(f"{line} --n_sub_process 2")
    assert (several.team, several.batch_size) == (2, 32) and several.learning_rate == single.learning_rate
    alone = settings("--optimizer sgd --n_mpi_process 1 --n_sub_process 2")
    assert (alone.synchroniser, alone.team) == ("allreduce", 1), "they average gradients, which is all there is to do"
    with pytest.raises(
        UserError,
        match="--n_sub_process 3: --batch_size 64 cannot be split evenly among the sub-processes; "
        "use a batch size divisible by 3",
    ):
        job(f"{line} --n_sub_process 3")


def test_both_flag_families_support_a_plateau_schedule() -> None:
    line = "--lr_schedule_scheme reduce_on_plateau --lr_decay 4 --lr_patience 2"
    made = settings(line)
    assert (made.lr_schedule, made.lr_factor, made.lr_patience) == ("plateau", 0.25, 2) and not job(line).remarks
    assert made == settings("--lr_scheduler ReduceLROnPlateau --lr_decay 0.25 --lr_patience 2")


@pytest.mark.parametrize(
    ("how", "sync", "moments"),
    [("", "allreduce", "keep"), ("--graph_topology ring", "d_psgd", "reset"), ("--local_step 4", "local_sgd", "reset")],
)
def test_adam_uses_the_same_synchronisers_as_sgd(how: str, sync: str, moments: str) -> None:
    line = f"--optimizer adam --adam_beta_1 0.8 --adam_beta_2 0.9 --adam_eps 1e-5 --n_mpi_process 4 {how}"
    line += " --local_adam_memory_treatment reset --lr_warmup yes --use_nesterov yes"
    for made in (settings(line), parse_bert(job(f"{line} {LANGUAGE_MODEL}").options)):
        assert (made.optimizer, made.adam_betas, made.adam_eps) == ("adam", (0.8, 0.9), 1e-5)
        assert (made.sync, made.sync_momentum) == (sync, moments)
    assert "--use_nesterov: no effect with --optimizer adam, which uses --adam_beta_1 instead" in job(line).remarks


def test_dgc_warmup_follows_the_given_sparsities() -> None:
    """A gradient of 1,000 elements, with 100 updates per epoch."""
    sync = make_synchroniser(settings(f"--n_mpi_process 4 --batch_size 125 {DGC_WARMUP} 0.5,0.875"))
    for step, sent in ((100, 500), (101, 125), (201, 10)):
        generator = sync.combine(torch.arange(1000.0), step, Group(0, (0, 1)))
        next(generator)
        request = generator.send(ReplicaContext(0, 0, (0, 1)))
        assert isinstance(request, Exchange) and request.payloads[1][0].numel() == sent


def test_both_flag_families_give_the_same_multistep_schedule() -> None:
    divided = settings("--lr_schedule_scheme custom_multistep --lr_change_epochs 2,3 --lr_decay 10")
    assert divided == settings("--lr_scheduler MultiStepLR --lr_milestones 2,3 --lr_decay 0.1")
    with pytest.raises(UserError, match="the learning rate would rise"):
        job("--lr_schedule_scheme custom_multistep --lr_change_epochs 2,3 --lr_decay 0.1")


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (
            "--arch lenet",
            "--arch lenet: not supported for --data cifar10; use resnet20, any of 6n + 2; or wideresnet28",
        ),
        ("--arch resnet21", "--arch resnet21: unsupported depth; use resnet20, any of 6n + 2"),
        (
            "--arch densenet100",
            "--densenet_bc_mode False: only DenseNet-BC with compression 0.5 is supported; use True",
        ),
        (
            "--arch resnet20 --data imagenet",
            "--arch resnet20: not supported for --data imagenet; use resnet18, 34, 50",
        ),
        (
            "--data svhn",
            "--data svhn: not supported; use one of cifar10, cifar100, fashion-mnist, imagenet, wiki",
        ),
        ("--arch rnn_lm", "--arch rnn_lm: not supported for --data cifar10; use resnet20, any of 6n + 2"),
        (f"{LANGUAGE_MODEL} --n_sub_process 2", "--n_sub_process 2: not supported for language models; set it to 1"),
        ("--partition_data other", "--partition_data other: expected random, sorted or dirichlet:ALPHA; use random"),
        ("--optimizer lion", "--optimizer lion: not supported; choose from sgd, ef_sign_sgd, allreduce, "),
        ("--optimizer d2 --local_step 2", "--local_step 2: --optimizer d2 does not support local steps; use 1"),
        (
            f"{STRICT},1",
            "--lr_schedule_scheme strict: expected two learning rates and an indicator (0, 1 or 2) for each of "
            "the 1 intervals",
        ),
        (
            "--lr_scheduler CyclicLR",
            "--lr_scheduler CyclicLR: unknown schedule; choose from MultiStepLR, ExponentialLR",
        ),
        (
            "--lr_scheduler ReduceLROnPlateau --lr_milestones 3",
            "--lr_milestones: a plateau schedule decays when the validation loss stalls",
        ),
        ("--lr_scheduler ReduceLROnPlateau --lr_decay 10", "--lr_decay 10: the learning rate would not decay"),
        (
            "--lr_scheduler ReduceLROnPlateau --eval_freq 0",
            "--eval_freq 0: too small for a plateau schedule",
        ),
        ("--optimizer adam --local_adam_memory_treatment x", "choose from keep, average, reset"),
        (f"{DGC_WARMUP} 0.5,1", "--compress_warmup_values 0.5,1: expected a list of sparsities in [0, 1)"),
        (
            "--optimizer dgc --graph_topology ring",
            "--optimizer dgc: needs all-to-all communication; use --graph_topology complete",
        ),
        ("--optimizer parallel_choco", "--comm_op None: --optimizer parallel_choco expects one of sign"),
        (f"{CHOCO} top-k", "--comm_op top-k: no ratio is set; set exactly one"),
        (f"{CHOCO} top-k --compress_ratio 1", "--compress_ratio 1: the fraction kept must be in"),
        ("--graph_topology rng", "--graph_topology rng: choose from "),
        ("--graph_topology margulis_expander", "--graph_topology margulis-expander"),
    ],
)
def test_invalid_options_are_rejected_in_one_line(line: str, expected: str) -> None:
    with pytest.raises(UserError) as caught:
        job(f"--n_mpi_process 32 --lr_scaleup yes {line}")
    assert expected in str(caught.value) and "\n" not in str(caught.value)


def test_irregular_graph_scales_lr_by_the_mean_neighbourhood_size() -> None:
    """Davis' Southern Women graph has 32 nodes and 89 edges."""
    line = "--optimizer sgd --graph_topology social --n_mpi_process 32 --lr 1 --lr_scaleup yes"
    assert settings(line).learning_rate == pytest.approx(1 + 2 * 89 / 32)
    assert any("sizes range from 3 to 15" in text_line for text_line in job(line).remarks)


def test_more_workers_than_cores_use_threads_and_no_loader_processes() -> None:
    crowded = job("--n_mpi_process 16", cores=2)
    roomy = job("--n_mpi_process 16", cores=64)
    assert crowded.launching == ("--launcher", "threads") and roomy.launching == ("--launcher", "auto")
    assert parse_resnet(crowded.options).workers == 0 and parse_resnet(roomy.options).workers == 4
    assert any(line.startswith("--num_workers 4: using 0 ") for line in crowded.remarks)


def test_batch_size_is_capped_at_the_shard_size() -> None:
    made = job(README, samples=80)
    assert parse_resnet(made.options).batch_size == 5
    assert parse_resnet(made.options).learning_rate == settings(README).learning_rate


def test_hostfile_and_world_give_the_placement(tmp_path: Path) -> None:
    hosts = hostfile.hosts_of(hostfile.read_hostfile("alpha slots=2 # fast\n\nbeta slots=2"), 3)
    (tmp_path / "a.py").write_text(hostfile.layout(hosts, hostfile.read_world("0,0,1,1", 3), gpus=2))
    (tmp_path / "b.py").write_text(hostfile.layout(hosts, None, gpus=2))
    (tmp_path / "c.py").write_text(hostfile.layout(hosts, None, gpus=0))
    shown = {
        name: [str(device) for device in load_placement(f"{name}.py:workers", directory=tmp_path).rows[0]]
        for name in "abc"
    }
    assert shown == {
        "a": ["alpha:gpu0", "alpha:gpu0", "beta:gpu1"],
        "b": ["alpha:gpu0", "alpha:gpu1", "beta:gpu0"],
        "c": ["alpha:cpu0", "alpha:cpu0", "beta:cpu0"],
    }
    with pytest.raises(UserError, match="--hostfile has 3 slots"):
        hostfile.hosts_of([("alpha", 3)], 4)
    with pytest.raises(UserError, match="2 GPUs for 3 workers"):
        hostfile.read_world("0,1", 3)


def test_sign_message_has_a_bit_per_weight_and_a_scale_per_tensor() -> None:
    """ChocoSGD's log reports 0.0327 MiB for ResNet-20."""
    sizes = parameter_sizes("choco-resnet20", num_classes=10)
    assert (len(sizes), sum(sizes)) == (65, 272_474)
    assert message_bytes(sizes, "sign") == 34_320 and message_bytes(sizes, None) == 4 * 272_474


def test_timer_summary_shows_counts_and_mean_times() -> None:
    def span(letter: str, start: float, end: float, pipeline: int = 0) -> dict[str, object]:
        return {"ph": "X", "cat": letter, "pid": pipeline, "ts": start * 1e6, "dur": (end - start) * 1e6}

    steps = [span("F", 0, 1), span("B", 1, 3), span("U", 3, 4), span("F", 4, 5), span("B", 5, 7), span("U", 7, 8)]
    assert log_format.timer_summary({"traceEvents": [*steps, span("F", 0, 9, pipeline=1)]}) == [
        "--- Timer summary ------------------------",
        "  Event   |  Count | Average time |  Frac.",
        "- backward_pass                  |      2 |     2.00000s |  66.7%",
        "- forward_pass                   |      2 |     1.00000s |  40.0%",
        "- sync.apply_grad                |      2 |     1.00000s |  40.0%",
        "-------------------------------------------",
        "- total_averaged_time           |      2 |     3.00000s |",
        "-------------------------------------------",
    ]


def test_log_shows_running_means_of_the_epoch() -> None:
    log = log_format.ChocoLog(message_bytes=2**20, batch_size=4, iterations=1)
    assert log.lines({"event": "start", "epochs": 1, "iterations": 4}, time="now")[-1] == "=>>>> enter the training.\n"
    window = {"event": "window", "epoch": 0, "samples": 8.0}
    log.lines({**window, "batch": 1, "update": 1, "loss": 3.0, "acc": 0.0, "acc5": 0.5}, time="now")
    window["samples"] = 24.0
    (line,) = log.lines({**window, "batch": 4, "update": 4, "loss": 1.0, "acc": 1.0, "acc5": 1.0}, time="now")
    assert line == (
        "runtime: {'time': 'now', 'rank': 0, 'epoch': 1.0, 'local_index': 4, 'n_bits_to_transmit': 1.0, "
        "'loss': 1.5, 'top1': 75.0, 'top5': 87.5} ({'split': 'train'})"
    )


def test_consensus_distance_is_logged() -> None:
    log = log_format.ChocoLog(message_bytes=0, batch_size=4, iterations=4)
    (line,) = log.lines({"event": "consensus", "update": 3, "distance": 0.5}, time="now")
    assert line.startswith("stat: {'time': 'now', 'rank': 0, 'local_index': 3, 'distance': 0.5}")
    assert log.records[0]["measurement"] == "stat"


def test_resumed_log_continues_the_epoch_and_step_counts() -> None:
    log = log_format.ChocoLog(message_bytes=0, batch_size=4, iterations=4)
    assert log.lines({"event": "settings", "epochs": 2, "batches": 4}, time="now") == []
    window = {"event": "window", "epoch": 1, "batch": 2, "update": 6, "samples": 8.0}
    (line,) = log.lines({**window, "loss": 3.0, "acc": 0.0}, time="now")
    assert "'epoch': 1.5, 'local_index': 6" in line


def run_py(folder: Path, *flags: str) -> str:
    """Run run.py in `folder`, on 60 training images, and return its output."""
    with_cifar10(folder / "data")
    done = subprocess.run(
        [sys.executable, str(ROOT / "examples/chocosgd/run.py"), *flags],
        cwd=folder,
        env=clean_environment(),
        capture_output=True,
        text=True,
        timeout=600,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.integration
@thorough
def test_job_produces_chocosgd_output_and_files(tmp_path: Path) -> None:
    flags = (
        f"{CHOCO} sign --arch resnet8 --batch_size 8 --num_epochs 5 --lr 0.01 --data_dir data --launcher threads "
        "--timestamp first --track_time True --display_tracked_time True --n_mpi_process 2 --n_sub_process 2 "
        "--save_some_models 1"
    )
    printed = run_py(tmp_path, *flags.split())
    for text_line in (
        *("experiment platform: rank 0", "Run the following cmd:", "Defined dataset.", "consistent model for process"),
        *("Define scheduler: epoch_fields=[(0, 5)]", "'top5': ", "best performance at", "- forward_pass "),
    ):
        assert text_line in printed
    assert re.search(r"we have 5 epochs, 4 mini-batches .* for training. \d+ mini-batches per device for val", printed)
    folder = tmp_path / "data/checkpoint/cifar10/resnet8/first"
    records = json.loads((folder / "log-1.json").read_text())
    assert [each["epoch"] for each in records if each["split"] == "test"] == [1.0, 2.0, 3.0, 4.0, 5.0]
    assert json.loads((folder / "arguments.json").read_text())["arch"] == "resnet8"
    there = sorted(path.name for path in (folder / "checkpoints").glob("step-*"))
    assert there == [f"step-{4 * epoch:08d}" for epoch in (1, 3, 4, 5)], "the first, and the last three"

    again = f"--launcher local --timestamp second --evaluate yes --resume {folder} --checkpoint_index 1"
    tested = run_py(tmp_path, *flags.split(), *again.split())
    measured = [re.findall(r"'loss': (\S+), .*'split': 'test'", text)[0] for text in (printed, tested)]
    assert float(measured[0]) == pytest.approx(float(measured[1]), rel=1e-5)


@thorough
@pytest.mark.integration
def test_language_model_trains_with_choco(tmp_path: Path) -> None:
    write_text(tmp_path / "data" / "wikitext-2" / "wikitext-2")
    flags = (
        f"{LANGUAGE_MODEL} {CHOCO} sign --optimizer parallel_choco_v --rnn_n_hidden 8 --rnn_bptt_len 9 --batch_size 2 "
        "--num_epochs 2 --lr 2 --momentum_factor 0 --data_dir data --launcher threads --timestamp now"
    )
    printed = run_py(tmp_path, *flags.split())
    records = json.loads((tmp_path / "data/checkpoint/wikitext2/rnn_lm/now/log-1.json").read_text())
    found = [each["ppl"] for each in records if each["split"] == "test"]
    assert len(found) == 2 and found[1] < found[0] < 25, "there are 17 words"
    assert f"(best epoch 2.000, current epoch 2.000): {found[1]}." in printed, "the lowest is the best"


@pytest.mark.integration
def test_usage_error_is_one_line_with_exit_status_2(tmp_path: Path) -> None:
    for flags, expected in (
        (("--optimizr", "sgd"), "run.py: error: unknown option --optimizr; did you mean --optimizer?"),
        (("--data_dir", "nowhere"), "run.py: error: --data_dir nowhere: no such directory"),
        (("--arch", "rnn_lm", "--data", "epsilon"), "run.py: error: --data epsilon: not supported; use one of"),
    ):
        done = subprocess.run(
            [sys.executable, str(ROOT / "examples/chocosgd/run.py"), *flags],
            cwd=tmp_path,
            env=clean_environment(),
            capture_output=True,
            text=True,
            timeout=60,
        )
        assert done.returncode == 2 and done.stderr.startswith(expected) and done.stderr.count("\n") == 1, done.stderr


SHIPPED = """
    --arch resnet20 --avg_model True --data cifar10 --pin_memory True --batch_size 128 --base_batch_size 64
    --num_workers 2 --eval_freq 1 --num_epochs 300 --partition_data random --reshuffle_per_epoch True
    --stop_criteria epoch --n_sub_process 1 --on_cuda True --use_ipc False --lr 0.1 --lr_scaleup True
    --lr_scaleup_factor graph --lr_warmup True --lr_warmup_epochs 5 --lr_schedule_scheme custom_multistep
    --lr_change_epochs 150,225 --weight_decay 1e-4 --use_nesterov True --momentum_factor 0.9 --evaluate_avg True
"""
EXPERIMENTS = {  # from ChocoSGD's exps/: the remaining flags, and the message size in MiB
    "all-reduce": ("--optimizer sgd --graph_topology complete --n_mpi_process 8", 1.0394),
    "gossip": ("--optimizer sgd --graph_topology ring --n_mpi_process 8", 1.0394),
    "choco": (
        "--optimizer parallel_choco --comm_op sign --graph_topology ring --n_mpi_process 8 --base_batch_size 24 "
        "--consensus_stepsize 0.45 --compress_ratio 0.9 --quantize_level 16 --is_biased True",
        0.0327,
    ),
    "choco among 32": (
        "--optimizer parallel_choco --comm_op sign --graph_topology social --n_mpi_process 32 --consensus_stepsize 0.5",
        0.0327,
    ),
    "dcd": (
        "--optimizer dcd_psgd --comm_op quantize_qsgd --quantize_level 16 --graph_topology ring --n_mpi_process 8",
        0.55,
    ),
    "ecd": (
        "--optimizer ecd_psgd --comm_op compress_top_k --compress_ratio 0.9 --graph_topology ring --n_mpi_process 8",
        0.208,
    ),
}


@pytest.mark.integration
@thorough
@search(except_cases=["all-reduce", "choco"])
@pytest.mark.parametrize("name", EXPERIMENTS)
def test_the_experiments_that_chocosgd_ships_run(tmp_path: Path, name: str) -> None:
    """Runs the commands for two steps, one epoch of 8 workers; a sync point costs more than both steps."""
    command, mib = EXPERIMENTS[name]
    workers = int(command.split("--n_mpi_process ")[1].split()[0])
    short = "--data_dir data --timestamp now --launcher threads --batch_size 3 --stop_criteria iteration"
    short += f" --num_iterations {2 * workers}"
    printed = run_py(tmp_path, *f"{SHIPPED} {command} {short}".split())
    records = json.loads((tmp_path / "data/checkpoint/cifar10/resnet20/now/log-1.json").read_text())
    assert {each["local_index"] for each in records if each["split"] == "train"} == {1, 2}
    assert "best performance at local index" in printed
    assert records[0]["n_bits_to_transmit"] == pytest.approx(mib, rel=0.02)
