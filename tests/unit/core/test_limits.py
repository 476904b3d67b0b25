"""Input that exceeds a limit is rejected with a short one-line error, before anything large is allocated."""

import re
from pathlib import Path

import pytest

from heturun.__main__ import main
from heturun.launch.cluster_config import load_cluster
from pipeline.cli import parse_resnet
from pipeline.compat.chocosgd.hostfile import read_hostfile
from pipeline.compat.cifar_zoo.hosts import hosts_of
from pipeline.compat.mxnet.hostfile import read_hosts
from pipeline.core import limits
from pipeline.core.topologies.topology import read_edges
from pipeline.errors import UserError
from pipeline.hetero.load import read_profile
from pipeline.models.profile_file import read_profile_file

HUGE = "9" * 5000
LISTS = "- &a0 [x]\n" + "".join(f"- &a{n + 1} [{', '.join([f'*a{n}'] * 9)}]\n" for n in range(12))
MERGES = "- &a0 {x: 1}\n" + "".join(f"- &a{n + 1} {{<<: [{', '.join([f'*a{n}'] * 9)}]}}\n" for n in range(12))
MANY_HOSTS = "nodes:\n- {host: a, chief: true}\n" + "".join(f"- {{host: w{n}, workers: 1024}}\n" for n in range(99))
READERS = {
    "cluster.yml": load_cluster,
    "hetero.yml": lambda path: read_profile(str(path)),
    "trace.csv": lambda path: read_profile(f"trace:{path}"),
    "edges": lambda path: read_edges(str(path)),
    "mpi": lambda path: read_hostfile(path.read_text()),
    "pbs": lambda path: read_hosts(path.read_text()),
    "profile.json": read_profile_file,
}
FILES = {
    "aliases": ("cluster.yml", LISTS, "limit of 100,000 values"),
    "merges": ("hetero.yml", MERGES, "limit of 100,000 values"),
    "long aliases": ("hetero.yml", f"- &a {'x' * 500_000}\n- [{'*a, ' * 99}]", "limit of 16 MB"),
    "a circle": ("cluster.yml", "nodes: &a [*a]", "limit of 100,000 values"),
    "depth": ("cluster.yml", "[" * 51 + "]" * 51, "limit of 50 levels"),
    # A recent PyYAML reaches its own limit first.
    "endless depth": ("cluster.yml", "[" * 900_000, "limit of 50 levels|exceeded maximum nesting depth"),
    "large YAML": ("cluster.yml", "#" * 1_000_001, "limit of 1 MB"),
    "large hetero": ("hetero.yml", "#" * 1_000_001, "limit of 1 MB"),
    "large profile": ("profile.json", " " * 16_000_001, "limit of 16 MB"),
    "many workers": ("cluster.yml", MANY_HOSTS, "limit of 65,536"),
    "long number": ("cluster.yml", f"nodes: [{{host: a, workers: {HUGE}}}]", "from 0 to 1024"),
    "long host": ("cluster.yml", f"nodes: [{{host: {'a b ' * 9999}}}]", "is not a valid name"),
    "long variable": ("cluster.yml", f"nodes: [{{host: a}}]\nenv: {{A: {'x' * 200_000}}}", "must not exceed 100,000"),
    "long entry": ("hetero.yml", f"- slow:factor=2,stage={HUGE}", "not a whole number"),
    "long cell": ("trace.csv", f"time_s,speed\n0,{'x ' * 9999}", "is not all numeric"),
    "many lines": ("trace.csv", "\n" * 1_000_001, "limit of 1,000,000 lines"),
    "far pipeline": ("edges", "0 1\n1 4000000000", "pipeline 2 has no edge"),
    "long pipeline": ("edges", f"0 {HUGE}", "expected two pipeline indices"),
    "mpi slots": ("mpi", "a slots=4000000000", "limit of 200,000 slots"),
    "pbs slots": ("pbs", "a slots=150000\nb slots=150000", "line 2: .* limit of 200,000 slots"),
    "long slots": ("pbs", f"a slots={HUGE}", "is not a host entry"),
}


@pytest.mark.parametrize("case", FILES)
def test_file_over_a_limit_gives_a_short_one_line_error(tmp_path, case):
    name, text, expected = FILES[case]
    (tmp_path / name).write_text(text)
    with pytest.raises(UserError, match=expected) as caught:
        READERS[name](tmp_path / name)
    assert "\n" not in str(caught.value) and len(str(caught.value).replace(str(tmp_path), "")) < 400


@pytest.mark.parametrize(
    "words",
    [
        "-w 1000000 true",
        "-w 1 --timeout 1e300 true",
        "-w 1 -s 1000000 true",
        "-w 4 true --placement 1000x1000",
        "-w 4 true --placement HUGExHUGE",
        "plan -w 1000000 -- python3 train_resnet.py",
        "simulate -w 1000000 -- python3 train_resnet.py",
        "simulate -- python3 train_resnet.py --placement 1x1 --emulate 1,1 --max-steps 1000000000",
        "compare -w 2 --run preduce --rounds 1000000000 -- python3 train_resnet.py",
        "tune-consensus -n 1000000",
    ],
)
def test_command_over_a_limit_gives_a_short_one_line_error(capsys, words):
    assert main(words.replace("HUGE", HUGE).split()) == 2
    line = capsys.readouterr().err
    assert "exceeds the limit of" in line and line.count("\n") == 1 and len(line) < 200


@pytest.mark.parametrize(
    "words",
    ["--workers 1000000", "--batch-size 1000000000000", "--image-size 1000000", "--accumulate 1000000000",
     "--pipeline gpipe --batch-size 1000000 --microbatches 1000000", "--pipeline interleaved --stages-per-worker 99999",
     "--model resnet600000002", "--emulate 1,1,1e12", "--seed LONG", "--timeout 1e300", "--epochs LONG"],
)  # fmt: skip
def test_training_option_over_its_limit_gives_a_short_one_line_error(capsys, words):
    with pytest.raises(SystemExit, match="2"):
        parse_resnet(words.replace("LONG", "9" * 400).split())
    line = capsys.readouterr().err
    assert "exceeds the limit of" in line and line.count("\n") == 1 and len(line) < 250


def test_horovodrun_takes_only_the_slots_that_it_needs():
    assert hosts_of("a:1,b:4000000000000", 3) == ["a", "b", "b"]
    with pytest.raises(UserError, match="exceeds the limit"):
        hosts_of(None, 4_000_000_000)


def test_huge_value_is_abbreviated_in_error_messages(capsys):
    assert str(UserError(f"--data {'x' * 10**6}: no such folder")) == f"--data {'x' * 38}...{'x' * 18}: no such folder"
    assert len(str(UserError("x " * 10**6))) == 1200
    with pytest.raises(SystemExit):
        parse_resnet(["--epochs", "x" * 100_000])
    assert len(capsys.readouterr().err) < 200


def test_the_docs_state_the_limits_that_a_large_job_may_meet():
    page = (Path(__file__).parents[3] / "docs" / "reference" / "limits.md").read_text()
    section = page.partition("## Input sizes")[2]
    stated = dict(re.findall(r"^\| (.+) \| (\d.*) \|$", section, re.MULTILINE))
    assert stated == {
        "workers of a job": f"{limits.MAX_WORKERS:,}",
        "workers of a host": f"{limits.MAX_PROCESSES_PER_HOST:,}",
        "`--workers` of a training script": f"{limits.OPTION_LIMITS['workers']:,}",
        "`--microbatches`": f"{limits.OPTION_LIMITS['microbatches']:,}",
        "`--accumulate`": f"{limits.OPTION_LIMITS['accumulate']:,}",
        "`--image-size`": f"{limits.OPTION_LIMITS['image_size']:,}",
        "`--emulate-blocks`": f"{limits.OPTION_LIMITS['emulate_blocks']:,}",
        "`--max-steps` times `--accumulate` in `heturun simulate`": f"{limits.MAX_SIMULATED_BATCHES:,}",
        "a YAML file, or a hostfile for `-c`": f"{limits.MAX_YAML_BYTES // 10**6} MB",
        "characters of a variable under `env:`": f"{limits.MAX_ENV_CHARACTERS:,}",
        "a profile, speed trace, edge list or `--hostfile`": f"{limits.MAX_CONFIG_BYTES // 10**6} MB",
        "lines of a speed trace, edge list or hostfile": f"{limits.MAX_CONFIG_LINES:,}",
    }
