"""The manual's table of patches says what real jobs apply."""

import re
import sys

import pytest

from tests.conftest import ROOT, thorough
from tests.helpers.heturun_jobs import heturun

PAGE = (ROOT / "docs/reference/patches.md").read_text()
PROGRAM = [sys.executable, str(ROOT / "tests/helpers/scripts/patched_programs.py")]
BERT = '{"vocab_size":200,"hidden_size":8,"num_hidden_layers":2,"num_attention_heads":1,"intermediate_size":8}'
STAGES = ["--placement", "2x1", "--device", "cpu"]
SHORT = ["--dataset", "synthetic", "--batch-size", "4", "--max-steps", "2", *STAGES]
COMMANDS = {  # by the first cell of the row
    "`train_resnet.py`": [*PROGRAM, "script", str(ROOT / "train_resnet.py"), *SHORT, "--dataset", "digits"],
    "`train_bert.py`": [
        *PROGRAM, "script", str(ROOT / "train_bert.py"), *SHORT, "--bert-config", BERT, "--sequence-length", "16",
    ],
    "the hook for DDP": ["--ddp", *PROGRAM, "hook"],
    "`fit`": [*PROGRAM, "fit", *STAGES],
    "`--trainer`": ["--trainer", *PROGRAM, "trainer", "--placement", "2x1"],
    "`--split`": ["--split", *PROGRAM, "loop"],
}  # fmt: skip


@thorough
@pytest.mark.parametrize("program", COMMANDS, ids=["resnet", "bert", "hook", "fit", "trainer", "split"])
def test_a_program_has_the_patches_that_the_manual_counts(tmp_path, program):
    done = heturun("-w", "2", *COMMANDS[program], cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    files = list(tmp_path.glob("patches-*"))
    assert files
    used = {name for file in files for name in file.read_text().split()}
    ((count, described),) = re.findall(rf"^\| {re.escape(program)} \| (\d+) \| (.*) \|$", PAGE, re.MULTILINE)
    assert len(used) == int(count), " ".join(sorted(used))
    assert set(re.findall(r"`([A-Z_]+)`", described)) <= used
