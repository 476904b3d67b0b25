"""Programs of sentence-transformers under `heturun --trainer`, against the same programs in one process."""

import json
import subprocess
import sys
from importlib.util import find_spec

import pytest
import torch
import transformers
from safetensors.torch import load_file

from tests.conftest import ROOT, thorough
from tests.helpers.heturun_jobs import HETURUN, clean_environment
from tests.helpers.tiny_tokenizer import tiny_tokenizer

pytestmark = [
    pytest.mark.skipif(find_spec("sentence_transformers") is None, reason="could not import 'sentence_transformers'"),
    pytest.mark.xdist_group("sentence_transformers"),
    pytest.mark.timeout(900),
]
SCRIPT = (sys.executable, str(ROOT / "tests/helpers/scripts/sentence_programs.py"))
PROGRAMS = ("evaluator", "cross_encoder", "matryoshka", "two_data_sets", "softmax")


def save_tiny(folder):
    torch.manual_seed(0)
    sizes = {"vocab_size": 5, "hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    no_dropout = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
    config = transformers.BertConfig(num_hidden_layers=3, num_labels=1, initializer_range=0.3, **sizes, **no_dropout)
    transformers.BertForSequenceClassification(config).save_pretrained(folder)
    tiny_tokenizer().save_pretrained(folder)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("sentences")
    save_tiny(folder / "tiny")
    in_stages = [*HETURUN, "-w", "2", "--trainer", *SCRIPT, "stages", *PROGRAMS, "--placement", "2x1"]
    environment = clean_environment(HF_HUB_OFFLINE="1")
    for command in ([*SCRIPT, "stock", *PROGRAMS], in_stages):
        done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=400)
        assert done.returncode == 0, done.stdout[-1000:] + done.stderr[-5000:]
    return folder


def files_in(directory):
    return {str(path.relative_to(directory)) for path in directory.rglob("*")}


@thorough
@pytest.mark.parametrize("program", PROGRAMS)
def test_a_program_logs_and_saves_what_the_stock_classes_do(folder, program):
    ours = folder / "stages" / program
    stock = folder / "stock" / program
    for saved in ("checkpoint-2", "final"):
        assert files_in(stock / saved) - files_in(ours / saved) <= {"optimizer.pt"}
        weights = f"{saved}/model.safetensors"
        torch.testing.assert_close(load_file(ours / weights), load_file(stock / weights), rtol=0, atol=1e-5)

    logs = [json.loads((each / "log.json").read_text()) for each in (ours, stock)]
    assert any(name.startswith("eval_") for entry in logs[0] for name in entry)
    for actual, expected in zip(*logs, strict=True):
        names = [name for name in expected if not name.endswith(("runtime", "per_second"))]
        assert [actual[name] for name in names] == pytest.approx([expected[name] for name in names], abs=1e-4), names
