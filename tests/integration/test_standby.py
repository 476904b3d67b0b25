"""A fork of the standby behaves as a fresh process, and where that is in doubt there is no fork."""

import os
import re
import signal
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import psutil
import pytest

from pipeline.cluster.standby.client import ForkedProcess, fork_worker, with_recorder
from pipeline.cluster.standby.owner import HURRY, LOG, SOCKET, Standby
from pipeline.cluster.standby.protocol import Declined, without_login_session
from pipeline.cluster.standby.recorder import ENVIRONMENTS
from pipeline.core.extra_arguments import STANDBY
from tests import simulated_gpu
from tests.conftest import thorough
from tests.helpers.heturun_jobs import ROOT, heturun
from tests.simulated_gpu.processes import stop_server

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="forks only on Linux")

LIBRARY = "import os\nPID = os.getpid()\nSETTING = os.environ.get('SETTING')\n"
SCRIPT = """
import atexit, os, signal, sys, threading, time
{imports}
from pipeline.cluster.standby.recorder import end_recording
end_recording()
preloaded = [name for name in ("first", "second") if getattr(globals().get(name), "PID", os.getpid()) != os.getpid()]
print(*preloaded, flush=True)
exec(os.environ["HETURUN_ACTION"])
"""


class Ended(NamedTuple):
    preloaded: str  # the libraries that another process has imported for it
    output: str
    errors: str
    status: int


class Host:
    """A standby, a script, and two installed libraries; it starts workers as an agent does."""

    def __init__(self, directory, standby):
        self.directory = directory
        self.standby = standby
        self.state = Path(standby.variables[STANDBY])
        self.libraries = directory / "site-packages"
        self.libraries.mkdir()
        self.command = [sys.executable, "script.py", "a b"]
        self.declined = None

    def prepare(self, imports="import first, second", *, first="", second=""):
        """Write the files, run a first worker, and wait for the standby."""
        (self.libraries / "first.py").write_text(LIBRARY + first)
        (self.libraries / "second.py").write_text(LIBRARY + second)
        (self.directory / "script.py").write_text(SCRIPT.format(imports=imports))
        time.sleep(0.02)  # the clock of files is coarse
        assert self.run() == ("", "", "", 0)
        self.standby.warm_up()
        return self

    def start(self, action="", *, fork=True, **variables):
        python_path = f"{ROOT}{os.pathsep}{self.libraries}"
        environment = {"PATH": os.environ["PATH"], "LANG": "C.UTF-8", "PYTHONPATH": python_path, "RANK": "0"}
        environment |= {"HETURUN_KEY": "the-key", "HETURUN_ACTION": action, **variables}
        if fork:
            environment |= self.standby.variables
        try:
            if forked := fork_worker(self.command, str(self.directory), environment, ()):
                return forked
        except Declined as reason:
            self.declined = str(reason)
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        environment = with_recorder(self.command, environment)
        return subprocess.Popen(self.command, cwd=self.directory, env=environment, start_new_session=True, **streams)

    def run(self, action="", **options):
        process = self.start(action, **options)
        with process.stdout, process.stderr:
            preloaded, _, output = process.stdout.read().decode().partition("\n")
            return Ended(preloaded, output, process.stderr.read().decode(), process.wait())


def open_host(directory):
    with closing(Standby({})) as standby:
        yield Host(directory, standby)


@pytest.fixture
def host(tmp_path):
    yield from open_host(tmp_path)


@pytest.fixture(scope="module")
def ready(tmp_path_factory):
    for host in open_host(tmp_path_factory.mktemp("standby")):
        yield host.prepare(
            first="os.environ['SET_BY_FIRST'] = 'yes'; os.umask(7)", second="ORDER = dict(os.environ)['SET_BY_FIRST']"
        )


def has_ended(pid):
    deadline = time.monotonic() + 30
    while time.monotonic() < deadline:
        try:
            if psutil.Process(pid).status() == psutil.STATUS_ZOMBIE:
                return True
        except psutil.NoSuchProcess:
            return True
        time.sleep(0.02)
    return False


ACTIONS = {
    "state": "print(sys.argv, sys.orig_argv, sys.path, __name__, __file__, os.getcwd(), sorted(os.environ.items()), "
    "os.listdir('/dev/fd'), sys.stdin.read(), sys.stdout, os.getsid(0) == os.getpid(), os.nice(0), second.ORDER, "
    "open('/proc/self/oom_score_adj').read(), os.umask(0), "
    "[str(signal.getsignal(n)) for n in range(1, 32)], signal.pthread_sigmask(signal.SIG_BLOCK, ()))",
    "proc": "print([sorted(set(open(f'/proc/self/{name}').read().split(chr(0)))) for name in ('cmdline', 'environ')])",
    "status": "print('\\xe9', file=sys.stderr); sys.exit(3)",
    "message": "sys.exit('message')",
    "exit": "atexit.register(print, 'atexit'); threading.Timer(0.1, print, ['thread']).start()",
    "unclosed-file": "file = open(os.dup(1), 'w'); file.write('never flushed')",
    "kill": "os.kill(os.getpid(), signal.SIGKILL)",
    "terminate": "os.kill(os.getpid(), signal.SIGTERM); time.sleep(60)",
}


@thorough(except_cases=["state"])
@pytest.mark.parametrize("action", ACTIONS)
def test_a_fork_prints_and_exits_as_a_fresh_process(ready, action):
    fresh = ready.run(ACTIONS[action], fork=False, RANK="3")
    assert "Traceback" not in fresh.errors
    assert ready.run(ACTIONS[action], RANK="3") == fresh._replace(preloaded="first second")


@pytest.mark.parametrize(("error", "status"), [("ValueError", 1), ("KeyboardInterrupt", -signal.SIGINT)])
def test_an_uncaught_exception_has_its_traceback_and_status(ready, error, status):
    ended = ready.run(f"raise {error}('wrong')")
    assert ended.errors.endswith(f"{error}: wrong\n") and ended.status == status


def test_no_file_of_the_standby_holds_the_value_of_a_variable(host):
    secrets = {"HF_TOKEN": "a-secret", "WANDB_API_KEY": "another-secret"}
    (host.libraries / "first.py").write_text(LIBRARY + "KEYS = os.environ['HF_TOKEN'], os.environ['WANDB_API_KEY']")
    (host.directory / "script.py").write_text(SCRIPT.format(imports="import first"))
    time.sleep(0.02)  # the clock of files is coarse
    assert host.run(**secrets).status == 0
    assert host.standby.is_pending()
    assert not [file.name for file in host.state.iterdir() if b"-secret" in file.read_bytes()]
    host.standby.warm_up()
    assert host.run("print(*first.KEYS)", **secrets)[:2] == ("first", "a-secret another-secret\n")


def test_the_agent_knows_the_forks_own_pid_and_its_signals_arrive(ready):
    worker = ready.start("signal.signal(15, lambda *_: sys.exit(7)); print(os.getpid(), flush=True); time.sleep(60)")
    assert worker.stdout.readline() == b"first second\n" and int(worker.stdout.readline()) == worker.pid
    psutil.Process(worker.pid).parent().terminate()  # as a signal to the whole job would
    os.killpg(worker.pid, signal.SIGTERM)
    assert worker.wait() == 7


def test_a_fork_and_its_daemon_end_with_the_agent(ready):
    worker = ready.start("os.system('setsid sleep 60 & echo $!'); time.sleep(60)")
    worker.stdout.readline()
    daemon = int(worker.stdout.readline())
    worker._connection.close()
    assert has_ended(worker.pid) and has_ended(daemon)


def test_the_standby_is_private_and_has_neither_key_nor_rank(ready):
    process = psutil.Process(int(ready.run("print(first.PID)").output))
    assert ready.state.stat().st_mode & 0o777 == 0o700
    assert sorted(os.listdir(ready.state)) == [ENVIRONMENTS, LOG, SOCKET]
    assert not process.environ().keys() & {"HETURUN_KEY", "RANK"}
    assert {file.path for file in process.open_files()} == {str(ready.state / LOG)}


def test_two_ssh_logins_of_a_user_count_as_one_control_group_and_two_users_do_not():
    first = without_login_session("0::/user.slice/user-1000.slice/session-4.scope\n")
    assert first == without_login_session("0::/user.slice/user-1000.slice/session-c17.scope\n")
    assert first != without_login_session("0::/user.slice/user-1001.slice/session-4.scope\n")


def test_an_option_always_starts_afresh(ready):
    environment = {**ready.standby.variables, "HETURUN_NO_STANDBY": "1"}
    assert fork_worker(ready.command, str(ready.directory), environment, ()) is None
    assert Standby({"HETURUN_NO_STANDBY": "1"}).variables == {}


BETWEEN = "import first\n{}\nimport second"


@thorough(except_cases=["variable"])
@pytest.mark.parametrize(
    ("imports", "second", "preloaded"),
    [
        pytest.param(BETWEEN.format("os.environ['SETTING'] = 'x'"), "", "first", id="variable"),
        pytest.param("os.environ['SETTING'] = 'x'\nimport first, second", "", "", id="variable-at-the-top"),
        pytest.param("os.environ['WANDB_MODE'] = 'x'\nimport first, second", "", "first second", id="read-later"),
        pytest.param(
            BETWEEN.format("os.environ['WANDB_MODE'] = 'x'"),
            "SETTING = os.getenv('WANDB_MODE')",
            "first",
            id="read-at-import-after-all",
        ),
        pytest.param(
            "import first, second\nos.environ['WANDB_MODE'] = 'x'",
            "SETTING = os.getenv('WANDB_MODE')",
            "first second",
            id="set-after-its-reader",
        ),
        pytest.param(BETWEEN.format("os.chdir('/')"), "import os; SETTING = os.getcwd()", "first", id="directory"),
        pytest.param(
            BETWEEN.format("first.get = lambda: 'patched'"),
            "from first import get; SETTING = get()",
            "first",
            id="patch",
        ),
        pytest.param("sys.modules['absent'] = None\nimport first, second", "", "", id="stub"),
        pytest.param(
            BETWEEN.format("import random; random.seed(0)"),
            "import random; SETTING = random.random()",
            "first",
            id="draws",
        ),
        pytest.param(BETWEEN.format(""), "import random; random.getrandbits(50_000)", "first second", id="unseeded"),
        pytest.param(BETWEEN.format(""), "import random; random.seed(0)", "first", id="seeds-random"),
        pytest.param(BETWEEN.format(""), "import numpy; numpy.random.seed(0)", "first", id="seeds"),
        pytest.param(BETWEEN.format(""), "lock = open('lock', 'w')", "first", id="open-file"),
        pytest.param(BETWEEN.format(""), "import signal; signal.signal(15, print)", "first", id="handler"),
        pytest.param(
            BETWEEN.format(""),
            "import threading, time; threading.Thread(target=time.sleep, args=[60], daemon=True).start()",
            "first",
            id="thread",
        ),
        pytest.param(
            "import importlib.util; importlib.util.find_spec('first'); import second, first",
            "import sys; SETTING = 'first' in sys.modules",
            "first second",
            id="order",
        ),
    ],
)
def test_only_imports_that_a_fork_can_inherit_are_preloaded(host, imports, second, preloaded):
    host.prepare(imports, second=second)
    action = "print(first.SETTING, second.SETTING)"
    assert host.run(action) == host.run(action, fork=False)._replace(preloaded=preloaded)


@thorough
def test_the_checkouts_datasets_package_hides_no_library(host):
    host.prepare(second="import importlib.util; assert importlib.util.find_spec('datasets')")
    assert host.run().preloaded == "first second"


@thorough
def test_the_standby_never_starts_mpi(host):
    (host.libraries / "mpi4py").mkdir()
    (host.libraries / "mpi4py/__init__.py").touch()
    (host.libraries / "mpi4py/MPI.py").write_text("with open('ranks', 'a') as file: file.write('+')")
    host.prepare(second="try: import mpi4py.MPI\nexcept ImportError: pass")
    assert host.run().preloaded == "first" and (host.directory / "ranks").read_text() == "++"


@thorough
def test_a_module_of_the_users_is_never_preloaded_and_may_insist_on_being_first(host):
    (host.directory / "mine.py").write_text(f"{LIBRARY}import sys\nassert 'second' not in sys.modules")
    host.prepare("import first, mine, second")
    assert host.run("print(mine.PID == os.getpid())") == ("first", "True\n", "", 0)


@thorough
def test_a_worker_that_sets_a_variable_only_on_its_rank_starts_again(host):
    as_under_trainer = "import unittest.mock; os.execve = unittest.mock.Mock()"
    host.prepare(f"if os.environ['RANK'] == '1': {as_under_trainer}; os.environ['SETTING'] = 'x'\nimport first, second")
    assert host.run("print(first.SETTING)") == ("first second", "None\n", "", 0)
    line = "heturun: this worker starts as a fresh process, since it sets SETTING\n"
    assert host.run("print(first.SETTING)", RANK="1") == ("", "x\n", line, 0)


def append(path, text="SETTING = 'new'\n"):
    with path.open("a") as file:
        file.write(text)


@thorough
@pytest.mark.parametrize(
    ("change", "variables", "reason"),
    [
        (lambda host: append(host.libraries / "second.py"), {}, "second.py has changed"),
        (lambda host: (host.libraries / "new-1.0.dist-info").mkdir(), {}, "a package has been installed or removed"),
        (lambda host: append(host.directory / "script.py"), {}, "script.py has changed"),
        (lambda host: append(host.directory / "second.py"), {}, "second.py has the same name as a preloaded module"),
        (lambda host: None, {"OMP_NUM_THREADS": "7"}, "it has a different OMP_NUM_THREADS"),
        (lambda host: None, {"RANK": "1"}, "it has a different RANK"),
    ],
    ids=["upgrade", "installation", "edit", "hidden", "variable", "variable-read-at-import"],
)
def test_after_a_change_one_worker_starts_afresh_and_the_standby_learns_from_it(host, change, variables, reason):
    host.prepare(first="RANK = os.getenv('RANK')\n")
    change(host)
    time.sleep(0.02)
    action = "print(second.SETTING, first.RANK)"
    fresh = host.run(action, fork=False, **variables)
    assert host.run(action, **variables) == fresh and host.declined.endswith(reason)
    host.standby.warm_up()
    again = host.run(action, **variables)
    assert again.preloaded.startswith("first") and again.output == fresh.output


@thorough
def test_a_module_is_run_with_its_interpreters_options(host):
    host.command = [sys.executable, "-O", "-W", "error", "-m", "script", "-m"]
    action = "print(sys.argv, sys.path, sys.flags, sys.warnoptions, __spec__.name)"
    assert host.prepare().run(action) == host.run(action, fork=False)._replace(preloaded="first second")


@thorough
def test_a_script_that_an_entry_module_runs_is_multiprocessings_main_and_the_only_file_of_the_users(host):
    host.prepare(second="import multiprocessing")
    files = "[getattr(module, '__dict__', {}).get('__file__') for module in sys.modules.values()]"
    (host.directory / "inner.py").write_text(
        f"import sys\nMARK = 7\nprint(sys.modules['__mp_main__'].MARK, 'script.py' in str({files}))"
    )
    ended = host.run("import runpy; runpy.run_path('inner.py', run_name='__main__')")
    assert ended == ("first second", "7 False\n", "", 0)


def test_a_python_that_ignores_the_hook_gets_none_of_its_variables(tmp_path):
    assert with_recorder([sys.executable, "-uI", "script.py"], {STANDBY: str(tmp_path)}) == {}
    assert "PYTHONPATH" in with_recorder([sys.executable, "-u", "script.py", "-I"], {STANDBY: str(tmp_path)})


@thorough
def test_forks_have_seeds_of_their_own_unless_the_script_sets_them(host):
    host.prepare("import first, random, numpy.random, torch, datasets.fingerprint, second")
    draw = "print(random.random(), numpy.random.rand(), torch.rand(1).item())"
    cache_name = "print(datasets.fingerprint.generate_random_fingerprint())"
    assert host.run(cache_name).output != host.run(cache_name).output
    one, other = (host.run(draw) for _ in range(2))
    assert one.preloaded == "first second" and not set(one.output.split()) & set(other.output.split())
    seeded = f"random.seed(1); numpy.random.seed(1); torch.manual_seed(1); {draw}"
    assert host.run(seeded).output == host.run(seeded, fork=False).output


@thorough
def test_the_forks_of_a_killed_standby_count_as_killed_and_the_next_worker_starts_afresh(host):
    worker = host.prepare().start("time.sleep(60)")
    assert isinstance(worker, ForkedProcess) and worker.stdout.readline()
    psutil.Process(worker.pid).parent().kill()
    assert worker.wait() == -signal.SIGKILL and has_ended(worker.pid)
    assert host.run() == ("", "", "", 0)


@thorough
@pytest.mark.parametrize("second", ["", "import time; time.sleep(600 * ('HETURUN_KEY' not in os.environ))"])
def test_the_standby_ends_with_its_owner_even_in_an_import(host, monkeypatch, second):
    monkeypatch.setattr("pipeline.cluster.standby.owner.READY_S", 2.0)
    host.prepare(second=second)
    host.standby._process.stdin.close()  # as the owner's death does
    assert host.standby._process.wait(30) == 0 and not host.state.exists()


def problems_on_a_gpu(names):
    """Preload modules where, as on a real GPU, a question about the device starts CUDA."""
    from importlib.util import find_spec

    import torch

    from pipeline.cluster.standby.preloading import Preloader, Recording

    questions = []
    for function in ("init", "_lazy_init", "current_device", "get_device_capability", "get_device_properties"):
        answer = getattr(torch.cuda, function)
        setattr(torch.cuda, function, lambda *more, _answer=answer: questions.append(1) or _answer(*more))
    torch.cuda.is_initialized = lambda: bool(questions)
    torch.default_generator.seed()
    preloader = Preloader(Recording(sys.executable, [], "", {}, [], set(), [], {}, [], {}, {}))
    return [preloader.load(name, find_spec(name).origin) for name in names]


@thorough
@pytest.mark.xdist_group("simulated_gpu")
def test_a_library_that_queries_cuda_at_import_is_not_preloaded():
    pytest.importorskip("bitsandbytes")
    stop_server()  # it may have imported bitsandbytes for other tests
    names = ["torch._dynamo", "pipeline.api.fit", "bitsandbytes"]
    assert simulated_gpu.run(problems_on_a_gpu, names) == [None, None, "starts CUDA"]


TRAINING = """
import os, signal, sys, time
from pathlib import Path
import psutil, torch
from torch import nn
import heturun

class Fault:
    def on_train_begin(self, args, state, control, **kwargs):
        print("forked" if "heturun.standby." in " ".join(psutil.Process().parent().cmdline()) else "fresh", flush=True)

    def on_log(self, args, state, control, **kwargs):
        if state.global_step == 6 and "--out" not in sys.argv and not Path("killed").exists():
            Path("killed").touch()
            (standby,) = Path(os.environ["TMPDIR"]).glob("heturun.standby.*")
            (standby / "HURRY_FILE").touch()
            deadline = time.monotonic() + 200
            while not (standby / "SOCKET_FILE").exists() and time.monotonic() < deadline:
                time.sleep(0.1)
            os.kill(os.getpid(), signal.SIGKILL)

torch.manual_seed(0)
model = nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 2))
rows = torch.utils.data.TensorDataset(torch.randn(8, 8), torch.randint(2, (8,)))
options = dict(batch_size=8, epochs=10, disp_batches=1, optimizer="sgd", learning_rate=0.1, callbacks=[Fault()])
result = heturun.fit(model, rows, **options)
""".replace("HURRY_FILE", HURRY).replace("SOCKET_FILE", SOCKET)


def run_with_standby(directory, *arguments):
    """Return the output of a job, which must leave no process and no directory of its standby."""
    (directory / "train.py").write_text(TRAINING)
    temporary = directory / "tmp"
    temporary.mkdir()
    done = heturun(
        *arguments, cwd=directory, HETURUN_NO_STANDBY="0", TMPDIR=str(temporary), XDG_STATE_HOME=str(temporary)
    )
    output = done.stdout + done.stderr
    assert done.returncode == 0, output
    assert not list(temporary.glob("heturun.standby.*"))
    commands = [process.info["cmdline"] or () for process in psutil.process_iter(["cmdline"])]
    assert not [command for command in commands if str(temporary / "heturun.standby") in " ".join(command)]
    return output


def starts(output):
    return re.findall(r"(?m)\b(fresh|forked)$", output)


@thorough
@pytest.mark.parametrize("options", ["--max-restarts 1", "--replan"])
def test_the_workers_after_a_failure_are_forked_and_train_the_plain_loops_weights(tmp_path, options):
    import torch
    from safetensors.torch import load_file

    flags = ["--placement", "2x1", "--pipeline", "1f1b", "--checkpoint", "saved", "--export", "final.safetensors"]
    flags += ["--lr-schedule", "constant", "--momentum", "0", "--weight-decay", "0"]
    output = run_with_standby(tmp_path, "-w", "2", *options.split(), sys.executable, "train.py", *flags)
    assert starts(output) == ["fresh", "fresh", "forked", "forked"], output

    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Tanh(), torch.nn.Linear(8, 2))
    inputs = torch.randn(8, 8)
    labels = torch.randint(2, (8,))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(10):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(inputs), labels).backward()
        optimizer.step()
    torch.testing.assert_close(load_file(tmp_path / "final.safetensors"), dict(model.state_dict()))


@thorough
def test_the_trials_of_a_comparison_after_the_first_are_forked(tmp_path):
    runs = ["--run", "small: --microbatches 1", "--run", "large: --microbatches 2", "--steps", "4", "--warmup", "1"]
    run_with_standby(tmp_path, "compare", "-w", "1", *runs, "--", sys.executable, "train.py")
    logs = sorted(tmp_path.glob("out/compare/trials/*/log.txt"))
    assert [starts(log.read_text()) for log in logs] == [["fresh"], ["forked"]]
