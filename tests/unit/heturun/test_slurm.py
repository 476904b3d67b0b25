"""Planning a job in a Slurm allocation, and the batch script of `--print slurm`."""

import re
import subprocess
from pathlib import Path

import pytest

from heturun.__main__ import main
from heturun.commands.run import planned
from heturun.launch import allocation as allocation_module
from heturun.launch.allocation import AllocatedNode, Allocation, read_allocation
from heturun.launch.backends import slurm
from heturun.launch.backends.launchers import LaunchCommands, find_routes
from heturun.launch.process_plan import ProcessPlan
from pipeline.errors import UserError
from tests.helpers.heturun_jobs import ROOT

TRAIN = ("python3", str(ROOT / "train_resnet.py"))


def plan_in(
    monkeypatch: pytest.MonkeyPatch, *words: str, nodes: int = 2, tasks: int = 2, gpus: int | None = None
) -> ProcessPlan:
    """Plan heturun's command line `words` in an allocation of the nodes n0, n1, ..."""
    members = [
        AllocatedNode(name=f"n{i}", hostname=f"host{i}", address=f"198.51.100.{i + 1}", tasks=tasks, gpus=gpus)
        for i in range(nodes)
    ]
    for module in (allocation_module, slurm):
        monkeypatch.setattr(module, "read_allocation", lambda _: Allocation("7", tuple(members)))
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("SLURM_JOB_NODELIST", "n[0-1]")
    return planned(words)[1]


def places(plan: ProcessPlan) -> str:
    return " ".join(f"{process.host}:{process.device}" for process in plan.processes)


def test_scontrols_records_give_each_nodes_address_tasks_and_gpus() -> None:
    answers = {
        "--details show job 7": "JobId=7\n   JobState=RUNNING\n   NumNodes=3\n   JOB_GRES=gpu:a100:5\n"
        "     Nodes=n[1-2] CPU_IDs=0-3 Mem=0 GRES=gpu:a100:2(IDX:0,3)\n     Nodes=n3 CPU_IDs=0 Mem=0 GRES=\n"
        "   TresPerJob=gres:gpu:4\n",
        "--oneliner show node n[1-3]": "NodeName=n1 Gres=gpu:a100:4(S:0-1) NodeAddr=10.0.0.1 NodeHostName=a\n"
        "NodeName=n2 Gres=gpu:a100:4 NodeAddr=n2 NodeHostName=n2\n"
        "NodeName=n3 Gres=(null) NodeAddr=n3 NodeHostName=n3\n",
        "show hostnames n[1-2]": "n1\nn2\n",
        "show hostnames n[1-3]": "n1\nn2\nn3\n",
    }
    job = {"SLURM_JOB_ID": "7", "SLURM_JOB_NODELIST": "n[1-3]", "SLURM_TASKS_PER_NODE": "4(x2),3"}
    found = read_allocation({**job, "SLURM_NTASKS": "11"}, lambda *words: answers[" ".join(words)])
    assert [(node.host, node.address, node.workers, node.gpus) for node in found.cluster().nodes] == [
        ("n1", "10.0.0.1", 2, 2), ("n2", None, 2, 2), ("n3", None, 3, None),
    ]  # fmt: skip
    assert not found.gpus_by_node
    assert [node.servers for node in found.cluster(servers=4).nodes] == [2, 1, 1]
    unasked = read_allocation(job, lambda *words: answers[" ".join(words)])
    assert [node.tasks for node in unasked.nodes] == [1, 1, 1], "without --ntasks, Slurm counts every CPU as a task"
    with pytest.raises(UserError, match=r"Slurm job 7 \(SLURM_JOB_ID\) is not running"):
        read_allocation(job, lambda *_: "JobId=7 JobState=COMPLETED")


@pytest.mark.parametrize(
    ("flags", "gpus", "expected"),
    [
        ("", None, "n0:cpu0 n0:cpu1 n1:cpu0 n1:cpu1"),
        ("", 3, "n0:gpu0 n0:gpu1 n0:gpu2 n1:gpu0 n1:gpu1 n1:gpu2"),
        ("--device cpu", 3, "n0:cpu0 n0:cpu1 n1:cpu0 n1:cpu1"),
        ("--placement 2x1", 2, "n0:gpu0 n0:gpu1"),
        ("--placement 2x2 --device cuda", 1, "n0:gpu0 n0:gpu0 n1:gpu0 n1:gpu0"),
        ("--placement 2x3", 0, "n0:cpu0 n0:cpu1 n0:cpu2 n1:cpu0 n1:cpu1 n1:cpu2"),
        ("--placement local_2x2", 2, "n0:cpu0 n0:cpu1 n1:cpu0 n1:cpu1"),
        ("--placement two_hosts_2x2", 0, "n0:cpu0 n1:cpu0 n0:cpu1 n1:cpu1"),
        ("--placement pipe_2_4", 4, " ".join(f"n{node}:gpu{index}" for node in (0, 1) for index in range(4))),
    ],
)
def test_a_layout_moves_onto_the_allocation(
    flags: str, gpus: int | None, expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert places(plan_in(monkeypatch, *TRAIN, *flags.split(), gpus=gpus)) == expected


def test_the_default_layout_stays_where_it_fits(monkeypatch: pytest.MonkeyPatch) -> None:
    layouts = [plan_in(monkeypatch, *TRAIN, nodes=nodes, gpus=8).placement for nodes in (1, 2, 3)]
    assert [layout and layout.name for layout in layouts] == ["2x4", "pipe_4_4", "2x12"]


@pytest.mark.parametrize(
    ("layout", "complaint"),
    [
        ("pipe_4_4", r"needs 8 GPUs on n0, but Slurm job 7 has 2 there; ask for --gpus-per-node=8"),
        ("pipe_8_4", "needs 4 hosts, but Slurm job 7 has 2; ask for --nodes=4"),
    ],
)
def test_a_layout_larger_than_the_allocation_is_refused(
    layout: str, complaint: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(UserError, match=complaint):
        plan_in(monkeypatch, *TRAIN, "--placement", layout, gpus=2)


def test_options_keep_their_meaning_in_an_allocation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    local = plan_in(monkeypatch, "-w", "3", "true")
    assert places(local) == "localhost:- localhost:- localhost:-" and local.allocation is None
    assert plan_in(monkeypatch, *TRAIN, "--backend", "mpi").allocation is None, "mpirun starts no job steps"

    file = tmp_path / "c.yml"
    file.write_text("nodes: [{host: localhost, workers: 1, chief: true}, {host: 198.51.100.2, workers: 2}]")
    monkeypatch.setattr("heturun.launch.hosts.address_towards", lambda _: "198.51.100.1")
    plan = plan_in(monkeypatch, "-c", str(file), "true")
    routes = find_routes(plan, folder=tmp_path, identity=None)
    here, there = LaunchCommands(plan, routes, None, 1234, tmp_path).first()
    assert (here.name, there.name, there.ranks) == ("agent on localhost", "srun on 198.51.100.2", (1, 2))
    assert "--nodelist=n1" in there.argv and routes.ssh_config is None and not routes.local_only

    over_ssh = plan_in(monkeypatch, "-c", str(file), "--launcher", "ssh", "true")
    assert over_ssh.allocation is None and "ssh starts processes outside Slurm" in over_ssh.notes[-1]
    replanned = plan_in(monkeypatch, "-c", str(file), "--replan", *TRAIN, "--placement", "auto")
    assert replanned.allocation is None and replanned.notes[-1] == over_ssh.notes[-1]
    with pytest.raises(UserError, match=r"198\.51\.100\.2 is not a node of this Slurm job"):
        plan_in(monkeypatch, "-c", str(file), "--launcher", "slurm", "true", nodes=1)


def printed(capsys: pytest.CaptureFixture[str], *words: str) -> str:
    assert main(["--print", "slurm", *words]) == 0
    return capsys.readouterr().out


def test_the_batch_script_asks_for_the_plans_nodes_and_can_be_requeued(capsys: pytest.CaptureFixture[str]) -> None:
    text = printed(capsys, "-c", str(ROOT / "config/w0_w1.yml"), "--grace", "40", *TRAIN, "--checkpoint", "a b")
    directives = {line.removeprefix("#SBATCH ") for line in text.splitlines() if line.startswith("#SBATCH")}
    assert {"--nodes=2", "--gpus-per-node=8", "--requeue", "--open-mode=append", "--signal=B:USR1@45"} <= directives
    assert "--grace 40 python3" in text and "--checkpoint 'a b' --resume &" in text and "w0_w1" not in text
    text = printed(capsys, *TRAIN, "--placement", "2x3")
    assert "--nodes=1\n#SBATCH --ntasks-per-node=6\n#SBATCH --requeue" in text
    assert "--checkpoint checkpoints/slurm-$SLURM_JOB_ID --resume &" in text


@pytest.mark.parametrize(
    ("variables", "status", "saves", "requeued"),
    [
        ({}, 138, True, "7"),
        ({"SLURM_ARRAY_JOB_ID": "7", "SLURM_ARRAY_TASK_ID": "2"}, 138, True, "7_2"),
        ({"SLURM_ARRAY_JOB_ID": "5", "SLURM_ARRAY_TASK_ID": "1"}, 138, True, "7"),  # also if a task has submitted it
        ({}, 138, False, ""),
        ({}, 143, True, ""),
    ],
)
def test_the_batch_script_requeues_only_its_own_task_and_only_if_the_job_has_saved(
    variables: dict[str, str],
    status: int,
    saves: bool,
    requeued: str,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    text = printed(capsys, "-w", "1", *TRAIN, "--placement", "1x1", "--checkpoint", "ck/$SLURM_JOB_ID")
    mark = 'touch "$HETURUN_SAVED_MARK"' if saves else ":"
    for name, code in {"job": f"{mark}; exit {status}", "scontrol": '[ $1 = show ] || echo "$@"'}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{code}\n")
        (tmp_path / name).chmod(0o755)
    (tmp_path / "tmp").mkdir()
    env = {"PATH": f"{tmp_path}:/usr/bin:/bin", "TMPDIR": str(tmp_path / "tmp"), "SLURM_JOB_ID": "7", **variables}
    script = re.sub(r"\S+ -m heturun ", "job ", text)
    done = subprocess.run(["bash"], input=script, env=env, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stdout.removeprefix("requeue ").strip()) == (status, requeued)
    assert ("is not requeued" in done.stderr) == (not saves)
    assert not list((tmp_path / "tmp").iterdir())


@pytest.mark.parametrize("command", [(*TRAIN, "--placement", "1x1"), ("--ddp", "true")], ids=["script", "ddp"])
@pytest.mark.parametrize(
    ("status", "state", "preempted", "is_requeued"),
    [
        (143, "RUNNING", "2026-05-04T10:30:00", True),
        (138, "RUNNING", "2026-05-04T10:30:00", True),  # with preempt_send_user_signal
        (1, "RUNNING", "2026-05-04T10:00:00", True),  # the signal has killed workers that were still starting
        (0, "RUNNING", "2026-05-04T10:30:00", False),
        (143, "COMPLETING", "2026-05-04T10:30:00", False),  # scancel within the grace time
        (143, "RUNNING", "None", False),
        (1, "RUNNING", "2026-05-04T09:00:00", False),  # an earlier allocation was pre-empted
    ],
)
def test_the_batch_script_requeues_a_preempted_job_even_if_it_has_saved_nothing(
    command, status, state, preempted, is_requeued, tmp_path, capsys
):
    text = printed(capsys, "-w", "1", *command)
    record = f"JobId=7\n JobState={state}\n StartTime=2026-05-04T10:00:00 EndTime=Unknown\n PreemptTime={preempted}"
    scontrol = f'if [ $1 = show ]; then echo "{record}"; else echo "$@"; fi'
    for name, code in {"job": f"exit {status}", "scontrol": scontrol}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{code}\n")
        (tmp_path / name).chmod(0o755)
    env = {"PATH": f"{tmp_path}:/usr/bin:/bin", "SLURM_JOB_ID": "7"}
    script = re.sub(r"\S+ -m heturun ", "job ", text)
    done = subprocess.run(["bash"], input=script, env=env, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stdout) == (status, "requeue 7\n" if is_requeued else "")


def test_the_batch_script_keeps_the_values_of_variables_off_the_command_line(tmp_path, capsys, monkeypatch) -> None:
    file = tmp_path / "hosts.yml"
    file.write_text("nodes: [{host: a, workers: 1, chief: true}]\nenv: {FROM_FILE: one, FORWARDED: two}")
    monkeypatch.setenv("FORWARDED", "three")
    variables = ["--env", "HF_TOKEN=it's $a\nb", "--env", "FORWARDED", "--env", "PATH=/workers"]
    text = printed(capsys, "-c", str(file), *variables, "true")
    (tmp_path / "job").write_text('#!/bin/sh\necho "$*|$FROM_FILE|$FORWARDED|$HF_TOKEN"\n')
    (tmp_path / "job").chmod(0o755)
    env = {"PATH": f"{tmp_path}:/usr/bin:/bin", "FORWARDED": "three"}
    script = re.sub(r"\S+ -m heturun ", "job ", text)
    done = subprocess.run(["bash"], input=script, env=env, capture_output=True, text=True, timeout=60)
    arguments = "--env FROM_FILE --env FORWARDED --env HF_TOKEN --env FORWARDED --env PATH=/workers true"
    assert done.stdout == f"{arguments}|one|three|it's $a\nb\n"


@pytest.mark.parametrize("kind", ["slurm", "k8s"])
def test_a_printed_job_keeps_the_tunnel(kind: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "hosts.yml"
    argv = ["-c", str(file), "--print", kind, "true"]
    file.write_text("nodes: [{host: a, workers: 1, chief: true, tunnel: wg0}, {host: b, workers: 1, tunnel: wg0}]")
    assert main(argv) == 0
    assert re.search(r"HETURUN_TUNNEL(=|\W+value\W+)wg0", capsys.readouterr().out)
    file.write_text(file.read_text().replace("wg0", "wg1", 1))
    assert main(argv) == 2
    assert "differ in `tunnel`" in capsys.readouterr().err


def test_a_script_that_calls_fit_keeps_its_command_line(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    script = tmp_path / "own.py"
    script.write_text("import heturun\nheturun.fit(model, data, checkpoint='ck', argv=[])")
    text = printed(capsys, "-w", "2", "python3", str(script), "--own-flag")
    assert f"--env HETURUN_ADDED_ARGS=--resume python3 {script} --own-flag &" in text and "$marks/saved" in text
    script.write_text("import heturun\nheturun.Pipeline(model, optimizer)")
    assert main(["--print", "slurm", "python3", str(script)]) == 0
    text, warning = capsys.readouterr()
    assert "--resume" not in text and "$marks/saved" not in text and "the job saves nothing" in warning


@pytest.mark.parametrize(
    ("words", "complaint"),
    [
        (("--print", "slurm", *TRAIN, "--checkpoint", "new", "--resume", "old"), "every requeue would restart"),
        (("--print", "slurm", *TRAIN, "--placement", "auto"), "would plan again after every requeue"),
        (("--launcher", "slurm", "-w", "2", "true"), "run heturun under sbatch or salloc"),
    ],
)
def test_options_that_cannot_work_under_slurm_are_rejected(
    words: tuple[str, ...], complaint: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(words) == 2
    assert complaint in capsys.readouterr().err
