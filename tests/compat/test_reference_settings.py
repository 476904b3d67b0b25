"""The settings that the README commands of other systems translate to. `make references` runs the commands."""

import subprocess
from pathlib import Path

import pytest

from pipeline.cli import parse_bert, parse_resnet
from pipeline.compat.chocosgd import flags as choco_flags
from pipeline.compat.chocosgd import translate as choco
from pipeline.compat.cifar_zoo import translate as zoo
from pipeline.compat.mxnet import flags as mxnet_flags
from pipeline.compat.mxnet import translate as mxnet
from pipeline.compat.sgd_for_vision import translate as vision
from tests.compat.test_references import REFERENCES, RUN_BY_TESTS

PRINT_ARGUMENTS = """
python() { echo "$@"; }
python3() { echo "$@"; }
heturun() { echo "$@"; }
DATA=data IMGNET_DIR=data PORT=1234
"""
SDPIPE = {"model": "resnet50", "learning_rate": 0.01, "weight_decay": 1e-4, "pipeline": "pipedream"}
CHOCO = {"model": "choco-resnet20", "weight_decay": 1e-4, "nesterov": True}
MXNET = {"dataset": "recordio", "batch_size": 8, "epochs": 1}
ZOO = {  # name -> model, weight decay
    "alexnet": ("alexnet", 5e-4),
    "vgg19_bn": ("vgg19_bn", 5e-4),
    "resnet110": ("resnet110", 1e-4),
    "resnet1202": ("resnet1202", 1e-4),
    "preresnet110": ("preresnet110", 1e-4),
    "resnext-8": ("resnext-29-8x64", 5e-4),
    "resnext-16": ("resnext-29-16x64", 5e-4),
    "wrn": ("wrn-28-10", 5e-4),
    "densenet-12": ("densenet-bc-100-12", 1e-4),
    "densenet-40": ("densenet-bc-190-40", 1e-4),
}
EXPECTED = {
    "sdpipe/resnet50-allreduce": {**SDPIPE, "preduce": False},
    "sdpipe/resnet50-adpsgd": {**SDPIPE, "adpsgd": True},
    "sdpipe/resnet50-hetpipe": {"model": "resnet50", "pipeline": "hetpipe"},
    "sdpipe/resnet50-uneven": {**SDPIPE, "preduce": True, "hetero": "0.1"},
    "sdpipe/bert": {"learning_rate": 1e-5, "pipeline": "pipedream", "preduce": True},
    "chocosgd/sgd-complete": {**CHOCO, "sync": "allreduce"},
    "chocosgd/sgd-ring": {**CHOCO, "sync": "d_psgd", "topology": "ring"},
    "chocosgd/choco-sign-ring": {**CHOCO, "sync": "parallel_choco", "compressor": "sign", "topology": "ring"},
    "chocosgd/choco-sign-social": {**CHOCO, "sync": "parallel_choco", "topology": "social"},
    "chocosgd/dcd-qsgd-ring": {**CHOCO, "sync": "dcd_psgd", "compressor": "qsgd:17"},
    "chocosgd/ecd-top-k-ring": {**CHOCO, "sync": "ecd_psgd", "compressor": "top-k:0.1"},
    "chocosgd/rnn_lm": {"compressor": "sign", "clip_grad_norm": 0.4, "batch_size": 4},
    "local-sgd/cifar-multiple-processes": {"local_sgd": True, "initial_step_method": "multiple_processes"},
    "local-sgd/imagenet": {"local_sgd": True, "local_steps": 4, "initial_steps": 100, "batch_size": 4},
    "local-sgd/imagenet-allreduce": {"local_sgd": False, "model": "networks.py:resnet18"},
    "local-sgd/imagenet-tested-again": {"model": "networks.py:resnet18", "checkpoint": None},
    "mxnet/load-epoch": {**MXNET, "init": "m/m-0001.params"},
    "mxnet/monitor": MXNET,
    "mxnet/2bit": {**MXNET, "gc_type": "2bit", "kvstore": "device"},
    "mxnet/float16": {**MXNET, "amp": "fp16"},
    "mxnet/large-batch": {**MXNET, "optimizer": "lbsgd"},
    "mxnet/test-io": MXNET,
    **{
        f"zoo/{name}-{dataset}": {"model": model, "weight_decay": decay, "dataset": dataset}
        for name, (model, decay) in ZOO.items()
        for dataset in ("cifar10", "cifar100")
    },
}


def last_script_of(line: str, directory: Path) -> tuple[str, list[str]]:
    """Return the name and the arguments of the last script that a command would start."""
    printed = subprocess.check_output(["bash"], input=PRINT_ARGUMENTS + line, cwd=directory, text=True, timeout=30)
    start, _, arguments = printed.splitlines()[-1].rpartition(".py ")
    return f"{Path(start).name}.py", arguments.split()


def settings_of(system: str, script: str, argv: list[str]):
    if system == "zoo":
        return zoo.translate(zoo.parse(argv), cores=2).settings
    if system == "mxnet":
        return mxnet.translate(mxnet_flags.parse([*argv, "--gpus", "0"]), cores=2, gpus=1).settings
    if system == "local-sgd":
        arguments = vision.parse(argv, script=script)
        return vision.translate(arguments, processes=2, cores=2, networks="networks.py").settings
    parse = parse_bert if script == "train_bert.py" or "rnn_lm" in argv else parse_resnet
    if system == "chocosgd":
        return parse(choco.translate(choco_flags.parse(argv), samples=50_000, started="now", cores=2, gpus=0).options)
    return parse(argv)


@pytest.mark.parametrize("name", [reference.name for reference in REFERENCES if reference not in RUN_BY_TESTS])
def test_a_command_that_no_test_runs_gives_the_settings_that_it_names(name: str, tmp_path: Path) -> None:
    (reference,) = (each for each in REFERENCES if each.name == name)
    settings = settings_of(reference.system, *last_script_of(reference.line, tmp_path))
    assert {field: getattr(settings, field) for field in EXPECTED[name]} == EXPECTED[name]
