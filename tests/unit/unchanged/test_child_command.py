"""The program that a command of a running program would start."""

import shlex
import sys

import pytest

from pipeline.unchanged.child_command import child_command, split_shell_line


@pytest.fixture
def started_by(tmp_path):
    (tmp_path / "sft.py").touch()
    for name, interpreter in (("tune", sys.executable), ("shell", "/bin/sh")):
        (tmp_path / name).write_text(f"#!{interpreter}\n")
        (tmp_path / name).chmod(0o755)

    def run(line):
        child = child_command(shlex.split(line.replace("PY", sys.executable)), {"PATH": str(tmp_path)}, tmp_path)
        if child is None:
            return None
        text = " | ".join(" ".join(words) for words in (child.python, child.program, child.dropped) if words)
        return text.replace(sys.executable, "PY").replace(str(tmp_path), "BIN")

    return run


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("PY -u sft.py --lr 1", "PY -u | sft.py --lr 1"),
        ("PY -um tuning.sft", "PY -u | -m tuning.sft"),
        ("A=1 tune sft", "env A=1 PY | BIN/tune sft"),
        ("torchrun --nnodes 1 --master_addr=w0 sft.py -m x", "PY | sft.py -m x"),
        ("PY -m torch.distributed.run --nproc_per_node 2 -m --standalone tuning.sft a.py", "PY | -m tuning.sft a.py"),
        ("accelerate launch --multi_gpu -m tuning.sft a.yml", "PY | -m tuning.sft a.yml"),
        ("accelerate launch --mixed_precision bf16 sft.py", "env ACCELERATE_MIXED_PRECISION=bf16 PY | sft.py"),
        ("accelerate launch --config_file a.yml --use_fsdp sft.py", "PY | sft.py | --config_file --use_fsdp"),
    ],
)
def test_a_launchers_words_are_removed_and_the_programs_stay(started_by, line, expected):
    assert started_by(line) == expected


@pytest.mark.parametrize(
    "line", ["PY -c pass", "PY", "PY absent.py", "PY -I sft.py", "shell", "git status", "deepspeed sft.py", "A=1"]
)
def test_other_commands_are_left_alone(started_by, line):
    assert started_by(line) is None


def test_a_shells_syntax_stays_in_the_rest_of_the_line():
    assert split_shell_line("tune --name 'a b' --glob 'c *' > log") == (
        ["tune", "--name", "a b", "--glob"],
        " 'c *' > log",
    )
