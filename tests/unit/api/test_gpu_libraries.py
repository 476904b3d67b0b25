"""What the libraries do only on GPUs, imitated: kernels that follow the mode, Triton's compiler, cuDNN and NCCL."""

import json
import subprocess
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from heturun.doctor.training.report import Report
from pipeline.cluster.hardware.devices import configure_cuda
from pipeline.core.gpu_setup_errors import starting_nccl
from pipeline.errors import UserError
from pipeline.frontend.generation import Generation
from pipeline.frontend.options import resolve_options
from pipeline.models.replay.trial import explained
from pipeline.placement import cpu
from pipeline.selfcheck.scenarios import RESULT_MARK

NO_GCC = RuntimeError("Failed to find C compiler. Please specify via CC environment variable")
NO_HEADERS = subprocess.CalledProcessError(1, ["/usr/bin/gcc", "/tmp/tmp1/cuda_utils.c", "-O3", "-shared"])


class Kernelised(nn.Sequential):
    """As a model of transformers with the Hub's kernels."""

    def train(self, mode=True):
        self.has_training_kernels = mode
        return super().train(mode)

    def generate(self):
        return self.has_training_kernels


def test_generate_gives_back_the_kernels_for_training_and_the_modes_of_the_parts():
    model = Kernelised(nn.Linear(1, 1), nn.Dropout()).train()
    model._use_kernels = True
    model[1].eval()
    assert Generation(model)((), {}) is False
    assert (model.has_training_kernels, model[0].training, model[1].training) == (True, True, False)


@pytest.mark.parametrize("error", [NO_GCC, NO_HEADERS], ids=["compiler", "headers"])
def test_a_missing_compiler_is_not_blamed_on_the_model(error):
    with pytest.raises(UserError, match=r"^Triton's .* apt install gcc python3-dev$"), explained("no trace", "remedy"):
        raise error


def test_the_doctor_fails_if_a_reference_cannot_run(capsys):
    report = Report([cpu(0)])
    report.read(RESULT_MARK + json.dumps({"scenario": "trainer", "difference": 0.0}) + "\n")
    assert report.has_passed
    report.read(RESULT_MARK + json.dumps({"scenario": "sft", "reference_error": str(NO_GCC)}) + "\n")
    assert not report.has_passed
    assert "apt install gcc" in capsys.readouterr().out


def test_nccl_that_cannot_start_gets_its_remedy_and_a_lost_peer_does_not():
    with pytest.raises(UserError, match=r"/dev/shm/nccl-x.*--shm-size"), starting_nccl():
        raise RuntimeError("NCCL error: unhandled system error\nError while creating segment /dev/shm/nccl-x")
    with pytest.raises(RuntimeError, match="ncclRemoteError"), starting_nccl():
        raise RuntimeError("ncclRemoteError: a remote process has exited")


@pytest.mark.parametrize("of_script", [False, True])
@pytest.mark.parametrize("flags", ["", "--cudnn-benchmark on"])
def test_the_switches_stay_as_the_program_has_set_them_unless_a_flag_is_typed(monkeypatch, of_script, flags):
    monkeypatch.setattr(torch.backends.cudnn, "benchmark", of_script)
    matmul = SimpleNamespace(fp32_precision="none", allow_tf32=False)  # the real switches would outlast the test
    monkeypatch.setattr(torch.backends.cuda, "matmul", matmul)
    configure_cuda(resolve_options({}, flags.split()).settings)
    assert torch.backends.cudnn.benchmark == (of_script or bool(flags))
    assert not matmul.allow_tf32


@pytest.mark.parametrize(("given", "expected"), [(None, "auto"), (True, "on"), (False, "off")])
def test_tf32_follows_the_training_arguments(tmp_path, given, expected):
    pytest.importorskip("accelerate")
    transformers = pytest.importorskip("transformers")
    from pipeline.hf_trainer import checks

    args = transformers.TrainingArguments(str(tmp_path), use_cpu=True)
    args.tf32 = given  # the constructor refuses True without a GPU
    assert resolve_options(checks.options_of(args), []).settings.tf32 == expected


@pytest.mark.parametrize("name", ["tf32", "cudnn_benchmark", "chunked_loss"])
def test_a_keyword_takes_true_and_false_for_on_and_off(name):
    assert getattr(resolve_options({name: True}, []).settings, name) == "on"
    assert getattr(resolve_options({name: False}, []).settings, name) == "off"
