"""Programs under `heturun --trainer`, against the same programs in one process; see `unchanged_program.py`."""

import shlex
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import cache

import pytest
from safetensors.torch import load_file
from torch.testing import assert_close

from tests.conftest import thorough
from tests.helpers.heturun_jobs import HETURUN, clean_environment
from tests.helpers.local_hosts import local_hosts
from tests.helpers.ports import free_port
from tests.helpers.unchanged_results import SCRIPT, assert_as_stock

pytest.importorskip("accelerate")
pytestmark = [pytest.mark.forkable(transformers=True), pytest.mark.xdist_group("unchanged_programs")]

PYTHON = sys.executable
MODULE = ("-m", "tests.helpers.scripts.unchanged_program")
ENTRY = ("-m", "heturun.trainer")
LAUNCH = (*HETURUN, "-w", "2", "--trainer")
TORCHRUN = (PYTHON, "-m", "torch.distributed.run", "--nproc-per-node", "2", "--master-addr", "127.0.0.1")
SCENARIOS = ("barriers", "own_group", "best_model", "own_classes", "batch_options")
TWO_STAGES = ("--placement", "2x1")
TWO_PIPELINES = ("--placement", "1x2", "--per-device", "4")


def run(folder, *command, **variables):
    environment = clean_environment(**variables)
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=240)
    assert done.returncode == 0, done.stdout[-1000:] + done.stderr[-5000:]
    assert "Traceback" not in done.stderr, done.stderr
    return done.stdout + done.stderr


def run_as_pods(folder, *command):
    """Run two ranks with torchrun's variables and without its agent."""
    job = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2"}
    with ThreadPoolExecutor() as pool:
        ranks = [pool.submit(run, folder, *command, RANK=rank, LOCAL_RANK=rank, **job) for rank in "01"]
    return "".join(rank.result() for rank in ranks)


@pytest.fixture(scope="module")
def output_of(tmp_path_factory):
    """The name of a way to start the program -> its output directory."""
    commands = {
        "stock": (PYTHON, SCRIPT),
        "heturun": (*LAUNCH, PYTHON, SCRIPT, *TWO_STAGES),
        "local": (*LAUNCH, "--launcher", "local", PYTHON, *MODULE, *TWO_PIPELINES),
        "torchrun": (*TORCHRUN, "--master-port", str(free_port()), *ENTRY, *MODULE, *TWO_STAGES),
        "pods": (PYTHON, *ENTRY, SCRIPT, *TWO_PIPELINES),
    }

    @cache
    def job(name):
        folder = tmp_path_factory.mktemp(name)
        start = run_as_pods if name == "pods" else run
        with ThreadPoolExecutor() as pool:  # a future also keeps a failure for the next test
            return folder, pool.submit(
                start, folder, *commands[name], "--output", ".", "--scenarios", ",".join(SCENARIOS)
            )

    def output(name):
        folder, printed = job(name)
        assert ("the loss of a batch is" in printed.result()) == (name != "stock")
        return folder

    return output


@thorough(except_cases=["heturun-*"])
@pytest.mark.parametrize("scenario", SCENARIOS)
@pytest.mark.parametrize("launcher", ["heturun", "local", "torchrun", "pods"])
def test_an_unchanged_program_has_the_stock_results(output_of, launcher, scenario):
    assert_as_stock(output_of(launcher), output_of("stock"), scenario)


@thorough
def test_an_unchanged_program_is_estimated_profiled_planned_and_run(output_of, tmp_path):
    program = (PYTHON, *MODULE, "--output", ".", "--scenarios", "own_classes")
    assert "activations" in run(tmp_path, *LAUNCH, "--dry-run", *program, *TWO_STAGES)
    run(tmp_path, *HETURUN, "profile", "--trainer", "--out", "p.json", "--", *program)
    assert not list(tmp_path.glob("*.pt"))

    run(tmp_path, *HETURUN, "simulate", "--trainer", "--profile", "p.json", "--", *program, *TWO_STAGES)
    report = run(tmp_path, *HETURUN, "plan", "-w", "1", "--trainer", "--profile", "p.json", "--", *program)
    (proposed,) = [shlex.split(line) for line in report.splitlines() if line.startswith("    heturun ")]
    assert proposed[: 4 + len(program)] == ["heturun", "-w", "1", "--trainer", *program]
    run(tmp_path, *HETURUN, *proposed[1:])
    assert_as_stock(tmp_path, output_of("stock"), "own_classes", ranks=1)


@thorough
def test_an_unchanged_program_is_relaunched_and_admits_a_host(output_of, tmp_path):
    with local_hosts(tmp_path, [*MODULE, "--output", ".", "--scenarios", "changing_hosts"]) as hosts:
        launcher = hosts.launcher("first", "-w", "2", "--trainer")
        launcher.wait_for("waiting for a host")
        address = f"127.0.0.1:{hosts.port}"
        guest = hosts.start("second", "join", address, "--key-file", "job.key", "--trainer", "--", *hosts.script)
        guest.wait_for("joined the job")
        (tmp_path / "go").touch()
        launcher.ends_with(0)
    expected = load_file(output_of("stock") / "batch_options/model.safetensors")
    assert_close(load_file(tmp_path / "changing_hosts/model.safetensors"), expected, atol=1e-5, rtol=0)


LATE_IMPORT = """
from tests.helpers.scripts.unchanged_program import RANK, arguments, llama, rows, torch, train

def main(args):
    from heturun import Trainer
    torch.save(train(Trainer(llama(), args, train_dataset=rows(24))), f"batch_options-{RANK}.pt")

main(arguments("batch_options", 7))
"""


@thorough
def test_a_script_may_import_heturun_after_its_arguments(output_of, tmp_path):
    (tmp_path / "late.py").write_text(LATE_IMPORT)
    run(tmp_path, *HETURUN, "-w", "2", PYTHON, "late.py", *TWO_STAGES)
    assert_as_stock(tmp_path, output_of("stock"), "batch_options")


@thorough(except_cases=["none", "subprocess"])
@pytest.mark.parametrize(
    ("code", "message"),
    [
        ("raise SystemExit(0)", "exited without building a Trainer"),
        ("import subprocess; subprocess.run(['deepspeed', 'absent.py'])", "its own launcher (deepspeed)"),
        ("import os; os.system('A=1 accelerate launch $SCRIPT')", "its own launcher (accelerate launch)"),
        ("import os; os.execvp('torchrun', ['torchrun', '--no-python', 'tune'])", "its own launcher (torchrun)"),
        ("import torch; torch.multiprocessing.spawn(print)", "its own launcher (torch.multiprocessing.spawn)"),
        ("import accelerate; accelerate.Accelerator(cpu=True).backward(0)", "trains with Accelerate"),
        ("from transformers import Trainer; Trainer.training_step = print; Trainer()", "has replaced Trainer."),
    ],
    ids=["none", "subprocess", "shell", "exec", "spawn", "loop", "step"],
)
def test_a_program_that_trains_in_another_way_gets_one_line(tmp_path, code, message):
    (tmp_path / "other.py").write_text(code)
    command = (*LAUNCH, "--launcher", "local", PYTHON, "other.py")
    done = subprocess.run(command, cwd=tmp_path, env=clean_environment(), capture_output=True, text=True, timeout=120)
    assert done.returncode == 2
    lines = [line for line in done.stderr.splitlines() if "torch/utils/_pytree.py" not in line]  # torchao's import
    heading, line = lines
    assert heading.endswith("exited with status 2:")
    assert message in line


ACCELERATES_CONNECTIONS = """
import os, accelerate, psutil

def sockets():
    pairs = [(each.laddr, each.raddr) for each in psutil.Process().net_connections() if each.raddr]
    return {pair for pair in pairs if int(os.environ["MASTER_PORT"]) not in (pair[0].port, pair[1].port)}

accelerate.PartialState(cpu=True)
accelerates = sockets()
assert accelerates

from pipeline.frontend.job import join_job
from pipeline.frontend.options import resolve_options

world = join_job(resolve_options({}, []))
assert accelerates <= sockets()
world.connect()
assert accelerates.isdisjoint(sockets())
world.close()
print("checked")
"""


@thorough
@pytest.mark.forkable(enabled=False)
def test_accelerates_connections_stay_open_until_the_ranks_have_met_again(tmp_path):
    """A slower rank may still be making them, and Gloo fails if its peer closes one."""
    (tmp_path / "program.py").write_text(ACCELERATES_CONNECTIONS)
    assert run_as_pods(tmp_path, PYTHON, "program.py").count("checked") == 2


@pytest.mark.forkable(enabled=False)
def test_a_console_script_runs_in_its_own_interpreter_before_any_library_is_imported(tmp_path):
    script = tmp_path / "bin/tune"
    script.parent.mkdir()
    script.write_text(
        f"#!{PYTHON} -O\nimport sys\nprint(__debug__, 'torch' in sys.modules, sys.argv[1:])\nsys.exit()\n"
    )
    script.chmod(0o755)
    printed = run(tmp_path, PYTHON, *ENTRY, "tune", "--help", *TWO_STAGES, PATH=str(script.parent))
    assert printed == "False False ['--help']\n"
