"""The processes that the launcher plans under --ddp."""

import shlex
import sys
from pathlib import Path

import pytest
import yaml

from heturun.commands.run import main, planned
from heturun.launch.backends.launchers import Routes, start_message
from heturun.launch.error_hints import NO_RENDEZVOUS
from heturun.replan.services import host_config
from pipeline.errors import UserError

HOSTS = "nodes:\n  - {host: w0.invalid, workers: 2, servers: 1, chief: true}\n  - {host: w1.invalid, workers: 1}\n"


@pytest.fixture(autouse=True)
def in_a_project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "cluster.yml").write_text(HOSTS)
    (tmp_path / "train.py").write_text("import accelerate\nprint()\nimport heturun\nheturun.fit(None)\n")
    (tmp_path / "device_list.py").write_text("raise SystemExit('a program for torchrun has no layout')")


def test_no_argument_of_the_program_is_read_as_heturuns(monkeypatch):
    monkeypatch.setenv("HETURUN_ARGS", "--placement 3x1")
    command = shlex.split("python3 train.py --device cpu --resume last --placement 1x2 --preduce --replan --split")
    options, plan = planned(["-w", "3", "--ddp", *command])
    assert list(plan.command) == command
    assert (options.replan, plan.placement, len(plan.processes)) == (False, None, 3)
    assert (plan.options.device, plan.options.resumes, plan.options.synchroniser) == (None, False, "allreduce")


def test_every_rank_has_the_variables_of_torchrun_on_unequal_hosts():
    _, plan = planned(["-c", "cluster.yml", "--ddp", "--env", "MASTER_PORT=1234", "python3", "train.py"])
    names = ["RANK", "LOCAL_RANK", "GROUP_RANK", "ROLE_RANK"]
    names += ["WORLD_SIZE", "LOCAL_WORLD_SIZE", "GROUP_WORLD_SIZE", "MASTER_PORT"]
    values = [" ".join({**plan.env, **process.env}[name] for name in names) for process in plan.processes]
    assert values == ["0 0 0 0 3 2 2 1234", "1 1 0 1 3 2 2 1234", "2 0 1 2 3 1 2 1234"]
    assert plan.env["TORCHELASTIC_RUN_ID"] and plan.env["MASTER_ADDR"] is None


OWN_VARIABLES = """
nodes:
  - {host: w0.invalid, workers: 1, chief: true, env: {CUDA_VISIBLE_DEVICES: "2,3", A: 3.10, B: node}}
  - {host: w1.invalid, workers: 1}
env: {A: cluster, B: cluster}
"""


def test_a_nodes_variables_override_the_clusters_and_yield_to_the_option(monkeypatch):
    monkeypatch.setenv("ACCELERATE_MIXED_PRECISION", "bf16")
    Path("cluster.yml").write_text(OWN_VARIABLES)
    _, plan = planned(["-c", "cluster.yml", "--env", "B=option", "--ddp", "python3", "train.py"])
    message = start_message(plan, Routes(frozenset(), {}, None, None), {})
    names = ["CUDA_VISIBLE_DEVICES", "A", "B", "ACCELERATE_MIXED_PRECISION"]
    for rank, expected in enumerate([["2,3", "3.10", "option", "bf16"], [None, "cluster", "option", "bf16"]]):
        for variables in (message([rank], 0)["env"], host_config(plan, plan.nodes[rank]).env):
            assert [variables.get(name) for name in names] == expected


@pytest.mark.parametrize(
    ("old", "new", "options", "message"),
    [
        ("3.10", "yes", [], r"nodes\[0\].env.A: expected text or a number"),
        ("A: 3.10", "HETURUN_ARGS: --preduce", [], "all hosts need the same options"),
        ("", "", ["--print", "slurm"], "differ in `env`, but the scheduler chooses"),
        ("", "", ["--print", "k8s"], "differ in `env`, but the scheduler chooses"),
    ],
)
def test_variables_that_a_node_cannot_have_are_refused(old, new, options, message):
    Path("cluster.yml").write_text(OWN_VARIABLES.replace(old, new))
    with pytest.raises(UserError, match=message):
        main(["-c", "cluster.yml", *options, "--ddp", "python3", "train.py"])


def test_several_hosts_get_a_line_on_the_variables_that_stay_here(monkeypatch):
    Path("train.py").write_text("import os\nprint(*map(os.getenv, ['RATE', 'PASSED', 'UNSET', 'HF_HOME', 'HOME']))")
    for name in ("RATE", "PASSED", "HF_HOME", "UNREAD"):
        monkeypatch.setenv(name, "1")
    words = ["--env", "PASSED", "--ddp", "python3", "train.py"]
    (note,) = planned(["-c", "cluster.yml", *words])[1].notes
    assert note.endswith("are not, including RATE, which the script mentions; to forward a variable, pass --env NAME")
    assert not planned(["-w", "2", *words])[1].notes


def test_a_batch_script_and_a_manifest_start_the_program_as_it_was_typed(capsys):
    command = "python3 train.py --resume last --checkpoint mine"
    assert main(["-c", "cluster.yml", "--print", "slurm", "--ddp", *command.split()]) == 0
    assert f" -m heturun --ddp {command} &" in capsys.readouterr().out
    assert main(["-w", "2", "--print", "k8s", "--max-restarts", "2", "--ddp", *command.split()]) == 0
    *_, job = yaml.safe_load_all(capsys.readouterr().out)
    (container,) = job["spec"]["template"]["spec"]["containers"]
    assert container["command"][-1].endswith(f"-- {command}")
    assert "TORCHELASTIC_RUN_ID" in [variable["name"] for variable in container["env"]]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--replan python3 train.py", "--replan cannot be used with --ddp"),
        ("--invite key python3 train.py", "--invite cannot be used with --ddp"),
        ("--wait-for-hosts 0 python3 train.py", "only with --replan or --max-restarts"),
        ("--min-replicas 1 python3 train.py", "--min-replicas cannot be used with --ddp"),
        ("-s 1 python3 train.py", "no parameter server"),
        ("--trainer python3 train.py", "use only one of them"),
        ("--split python3 train.py", "use only one of them"),
        ("--launcher threads python3 train.py", "one per rank"),
        ("torchrun train.py", r"its own launcher \(torchrun\)"),
        ("accelerate launch train.py", r"its own launcher \(accelerate launch\)"),
        ("accelerate launch train.py", "--env ACCELERATE_MIXED_PRECISION=bf16"),
        ("--compressor bf16 python3 train.py", "not supported with --ddp; use int8"),
        ("--compressor int8 python3 -c pass", "--compressor: python3 needs a script or module"),
        ("elsewhere.py", "write python3 elsewhere.py"),
        ("", "nothing to run"),
    ],
)
def test_what_does_not_go_with_it_is_refused(words, message):
    with pytest.raises(UserError, match=message):
        planned(["-w", "2", "--ddp", *words.split()])


@pytest.mark.parametrize(
    ("typed", "run"),
    [
        ("python3 -u train.py --compressor x", "python3 -u -m heturun.ddp_int8 train.py --compressor x"),
        ("env A=1 python3 train.py", "env A=1 python3 -m heturun.ddp_int8 train.py"),
        ("python3 -mtuning.train", "python3 -m heturun.ddp_int8 -m tuning.train"),
        ("tune a=1", f"{sys.executable} -m heturun.ddp_int8 --executable tune a=1"),
    ],
)
def test_the_compressor_puts_its_module_before_the_program(typed, run, capsys):
    words = ["-c", "cluster.yml", "--ddp", "--compressor", "int8", *typed.split()]
    assert " ".join(planned(words)[1].command) == run
    assert main(["--print", "slurm", *words]) == 0
    assert f" --ddp {run} &" in capsys.readouterr().out


def test_the_compressor_of_another_job_belongs_after_its_script():
    with pytest.raises(UserError, match="needs --ddp; for any other job, put it after the script"):
        planned(["-w", "2", "--compressor", "int8", "python3", "train.py"])


def test_torchs_error_about_the_missing_address_is_recognised(monkeypatch):
    import torch.distributed as dist

    monkeypatch.delenv("MASTER_ADDR", raising=False)
    with pytest.raises(ValueError, match=NO_RENDEZVOUS):
        next(dist.rendezvous("env://", rank=0, world_size=2))
