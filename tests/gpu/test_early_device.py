"""What a script puts on "the" GPU before it calls heturun lands on its rank's own."""

import importlib
import os
import sys

import pytest
import torch
import transformers

import heturun
from pipeline.placement import Placement, gpu, grid
from tests import simulated_gpu
from tests.conftest import thorough
from tests.helpers.heturun_jobs import heturun as run_heturun
from tests.simulated_gpu.support import require_support

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("simulated_gpu")]

QLORA_SCRIPT = """
import os
import heturun
from tests.simulated_gpu import Machine

Machine(gpus=2).install()  # CUDA starts after heturun has been imported
import transformers
from tests.simulated_gpu import streams

rank = os.environ["RANK"]
config = transformers.OPTConfig(vocab_size=64, hidden_size=64, ffn_dim=64, num_hidden_layers=1, num_attention_heads=2)
transformers.OPTForCausalLM(config).save_pretrained(rank)  # a Llama on a GPU would fetch kernels from the hub
transformers.modeling_utils.caching_allocator_warmup = lambda *_, **__: None  # the simulated GPU has no allocator
four_bits = transformers.BitsAndBytesConfig(load_in_4bit=True)
before = transformers.AutoModelForCausalLM.from_pretrained(rank, quantization_config=four_bits)
args = transformers.TrainingArguments("out")
after = transformers.AutoModelForCausalLM.from_pretrained(rank, quantization_config=four_bits)
print(f"rank {rank}: {before.device} {args.device} {after.device} {streams._contexts}")
"""


def start_as_second_rank(layout, flags):
    from tests.simulated_gpu import streams

    del os.environ["MASTER_PORT"]
    os.environ.update(RANK="1", LOCAL_RANK="1", WORLD_SIZE="2", LOCAL_WORLD_SIZE="2", HETURUN_ARGS=flags)
    os.environ.update(HETURUN_CONTROL="unused", HETURUN_STARTED_FOR="{}", HETURUN_PLACEMENT=layout.to_json())
    importlib.reload(heturun)  # this process was forked from one that is no worker
    current = torch.cuda.current_device()
    args = transformers.TrainingArguments("unused")
    return current, str(args.device), args.n_gpu, streams._contexts


@pytest.mark.parametrize(
    ("layout", "flags", "expected"),
    [
        (grid(2, 1), "", (1, "cuda:1", 1, {1})),
        (Placement("mine", ((gpu(1),), (gpu(3),))), "", (3, "cuda:3", 1, {3})),
        (grid(2, 1), "--device cpu", (0, "cpu", 0, set())),
    ],
)
def test_training_arguments_report_the_ranks_device_and_touch_no_other(layout, flags, expected):
    assert simulated_gpu.run(start_as_second_rank, layout, flags, preload=("transformers.training_args",)) == expected


def import_as_second_rank(statement, is_cuda_started):
    """Return the current GPU, and whether Accelerate has been made to see one process."""
    import accelerate

    stock_constructor = accelerate.PartialState.__init__
    del os.environ["MASTER_PORT"]
    os.environ.update(RANK="1", LOCAL_RANK="1", WORLD_SIZE="2", LOCAL_WORLD_SIZE="2", HETURUN_STARTED_FOR="{}")
    os.environ.update(MASTER_ADDR="127.0.0.1")
    for name in ("heturun", "heturun.ddp"):
        sys.modules.pop(name, None)
    at_start = []
    torch.cuda._lazy_call = (lambda call: call()) if is_cuda_started else at_start.append
    exec(statement, {"__name__": "script"})
    for call in at_start:
        call()
    return torch.cuda.current_device(), accelerate.PartialState.__init__ is not stock_constructor


@pytest.mark.parametrize(
    ("statement", "is_cuda_started", "expected"),
    [
        ("from heturun.ddp import HookState, comm_hook", True, (0, False)),
        ("from heturun import ddp", True, (0, False)),
        ("import heturun, heturun.ddp", False, (0, True)),
        ("import heturun; ddp = False", True, (1, True)),
    ],
)
@thorough(except_cases=["from heturun.ddp*"])
def test_importing_the_hook_neither_chooses_a_gpu_nor_hides_the_ranks(statement, is_cuda_started, expected):
    preload = ("transformers.training_args",)
    assert simulated_gpu.run(import_as_second_rank, statement, is_cuda_started, preload=preload) == expected


@thorough
def test_each_rank_loads_a_four_bit_model_onto_its_own_gpu(tmp_path):
    require_support()
    (tmp_path / "mine.py").write_text(QLORA_SCRIPT)
    env = {"HF_DEACTIVATE_ASYNC_LOAD": "1", "HF_HUB_OFFLINE": "1"}
    done = run_heturun("-w", "2", sys.executable, "mine.py", "--placement", "2x1", cwd=tmp_path, **env)
    assert "rank 0: cuda:0 cuda:0 cuda:0 {0}" in done.stdout, done.stdout + done.stderr
    assert "rank 1: cuda:1 cuda:1 cuda:1 {1}" in done.stdout
