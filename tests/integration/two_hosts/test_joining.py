"""Hosts without a shared disk join a real job or are refused, and one of them replaces its killed launcher."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from tests.conftest import thorough
from tests.helpers.deadlines import QUICK_HOST_LOSS, set_deadlines
from tests.helpers.heturun_jobs import HETURUN, clean_environment
from tests.helpers.local_hosts import LIMIT_S, Command, snapshot_steps, wait_until
from tests.helpers.netns import TwoHosts, two_hosts
from tests.helpers.scripts import joining_script

DIRECTORIES = {"w0": "job", "w1": "elsewhere", "w2": "job", "w3": "job"}
LISTEN = ("--replan", "--listen", "7000", "--key-file", "job.key")


def start(net: TwoHosts, host: str, log: Path, *arguments: str) -> Command:
    """Start heturun on a host, in that host's own directory."""
    inside = ["sh", "-c", 'cd "$0" && exec "$@"', str(net.local / DIRECTORIES[host])]
    with log.open("w") as output:
        streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
        env = clean_environment(SLOW=str(log.with_name("slow")))
        return Command(net.run_in(host, [*inside, *HETURUN, *arguments], env=env, **streams), log)


def script(seed: int = 0, width: int = 8) -> list[str]:
    return [sys.executable, "train.py", str(seed), str(width), "--snapshot-every", "2s"]


def copied_steps(net: TwoHosts) -> list[int]:
    """Return the steps of the snapshots of which w1 or w2 has a part."""
    return snapshot_steps(net.private("w1")) + snapshot_steps(net.private("w2"))


@thorough
@pytest.mark.forkable
def test_a_host_joins_others_are_refused_and_it_replaces_the_killed_launcher(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_deadlines(monkeypatch, **QUICK_HOST_LOSS)
    (slow := tmp_path / "slow").touch()
    with two_hosts("w2", "w3", private=True) as net:
        folders = {host: net.private(host) / name for host, name in DIRECTORIES.items()}
        for folder in folders.values():
            folder.mkdir()
            shutil.copy(joining_script.__file__, folder / "train.py")
        (folders["w0"] / "c.yml").write_text("nodes: [{host: w0, workers: 1, chief: true}, {host: w2, workers: 1}]")
        (folders["w0"] / "l.py").write_text("from pipeline.placement import rcpu\nl = [[rcpu('w0', 0), rcpu('w2', 0)]]")
        (folders["w1"] / "wrong.key").write_text("ab" * 32)

        def join(host: str, name: str, command: list[str], key: str = "job.key") -> Command:
            return start(net, host, tmp_path / name, "join", "w0:7000", "--key-file", key, "--", *command)

        options = ("-c", "c.yml", "-i", str(net.key), "--env", "SLOW", *LISTEN)
        first = start(net, "w0", tmp_path / "first", *options, *script(), "--placement", "l.py:l")
        first.wait_for("hosts can join")
        for host in ("w1", "w3"):
            shutil.copy(folders["w0"] / "job.key", folders[host])
        with net.one_way("w2", "w3"):
            model = join("w1", "model", script(width=9))
            data = join("w1", "data", script(seed=1))
            join("w1", "key", script(), "wrong.key").ends_with(2, "rejected this job's key")
            join("w3", "cut off", script()).ends_with(2, "w2 cannot reach w3")
        model.ends_with(2, "the model differs")
        data.ends_with(2, "the data differ")
        assert "relaunch 1" not in first.log.read_text()

        guest = join("w1", "guest", script())
        first.wait_for(r"relaunch 1: .*layout .*w1")
        resumed = int(first.wait_for(r"resumed from a snapshot after (\d+) updates")[1])
        assert any("train.py" in line and "join" not in line for line in net.processes_in("w1").values())
        wait_until(lambda: len({step for step in copied_steps(net) if step > resumed}) >= 2, LIMIT_S)
        safe = sorted(set(copied_steps(net)))[-2]
        net.switch_off("w0")
        first.process.wait(LIMIT_S)

        second = start(net, "w1", tmp_path / "second", "-w", "1", *LISTEN, *script())
        guest.ends_with(0, "a launcher on this host has taken over")
        second.wait_for(r"adopted the job .*w2")
        assert int(second.wait_for(r"resumed from a snapshot after (\d+) updates")[1]) >= safe > resumed
        slow.unlink()
        second.ends_with(0)
        trained = load_file(folders["w1"] / "trained.safetensors")
        torch.testing.assert_close(trained, dict(joining_script.plain_training()), atol=1e-5, rtol=0)
        assert net.wait_until_empty() == {}
        assert [path for host in ("w1", "w2", "w3") for path in net.private(host).glob("heturun*")] == []


@thorough
@pytest.mark.forkable
@pytest.mark.parametrize("accident", ["the launcher's host has lost its state", "the other host stays down"])
def test_the_same_command_continues_from_the_snapshot_on_one_of_two_hosts(
    accident: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_deadlines(monkeypatch, **QUICK_HOST_LOSS)
    (slow := tmp_path / "slow").touch()
    with two_hosts("w2", private=True) as net:
        for host in ("w0", "w2"):
            (net.private(host) / "job").mkdir()
            shutil.copy(joining_script.__file__, net.private(host) / "job/train.py")
        folder = net.private("w0") / "job"
        (folder / "c.yml").write_text("nodes: [{host: w0, workers: 1, chief: true}, {host: w2, workers: 1}]")
        (folder / "l.py").write_text("from pipeline.placement import rcpu\nl = [[rcpu('w0', 0), rcpu('w2', 0)]]")
        command = ["-c", "c.yml", "-i", str(net.key), "--env", "SLOW", "--replan", *script(), "--placement", "l.py:l"]
        command += ["--checkpoint", "ck", "--resume"]

        first = start(net, "w0", tmp_path / "first", *command)
        wait_until(lambda: snapshot_steps(net.private("w2")), LIMIT_S)
        first.process.terminate()
        step = int(first.wait_for(r"the job stops after (\d+) updates")[1])
        first.process.wait(LIMIT_S)
        if accident == "the other host stays down":
            net.switch_off("w2")
        else:
            (state,) = net.private("w0").glob("heturun.*/job.json")
            shutil.rmtree(state.parent)

        slow.unlink()
        second = start(net, "w0", tmp_path / "second", *command)
        assert int(second.wait_for(r"resumed from a snapshot after (\d+) updates")[1]) == step
        second.ends_with(0)
        trained = load_file(folder / "trained.safetensors")
        torch.testing.assert_close(trained, dict(joining_script.plain_training()), atol=1e-5, rtol=0)
