"""The suite's own machinery: the fork server, the tiers and their budgets, the costs, and shared launches."""

import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import psutil
import pytest

from tests.conftest import pytest_plugins as PLUGINS
from tests.conftest import thorough
from tests.helpers.local_hosts import wait_until
from tests.helpers.nat_network import nat_hosts
from tests.helpers.plugins import costs
from tests.helpers.plugins.costs import read_recorded_costs
from tests.helpers.plugins.forking.plugin import ENABLED, ROOT, SITE, start_servers
from tests.helpers.plugins.large_files import LARGE_BYTES
from tests.helpers.ports import free_port

pytestmark = [pytest.mark.integration, pytest.mark.skipif(sys.platform != "linux", reason="forks only on Linux")]
Start = Callable[..., "subprocess.Popen[str]"]
PRELOADED = "colorsys"  # a script finds it imported only if it was forked


@pytest.fixture(scope="module")
def servers() -> Iterator[str]:
    with tempfile.TemporaryDirectory(dir="/tmp", ignore_cleanup_errors=True) as directory:
        start_servers(Path(directory), os.getpid(), [PRELOADED])
        yield directory


@pytest.fixture
def start(servers: str, tmp_path: Path) -> Iterator[Start]:
    """Return a function that starts a script, and checks from its first byte whether it was forked."""
    processes = []

    def start(code: str, *, fork: bool = True, forked: bool = True, **env: str) -> subprocess.Popen[str]:
        head = f"import atexit, os, signal, sys, threading, time\nos.write(1, b'%d' % ({PRELOADED!r} in sys.modules))"
        (tmp_path / "script.py").write_text(f"{head}\n{code}\n")
        pipes: Any = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        env = {**os.environ, "PYTHONPATH": str(SITE), **({ENABLED: servers} if fork else {}), **env}
        process = subprocess.Popen([sys.executable, "script.py", "a b"], cwd=tmp_path, env=env, text=True, **pipes)
        processes.append(process)
        assert os.read(process.stdout.fileno(), 1) == b"%d" % (fork and forked)
        return process

    yield start
    for process in processes:
        with process:
            process.kill()


@pytest.mark.parametrize(
    "code",
    [
        "print(sys.argv, sys.path, __name__, __file__, os.getcwd(), os.environ['GIVEN'], os.listdir('/dev/fd'))",
        "print(input().upper()); print('\\xe9', file=sys.stderr); sys.exit(3)",
        "sys.exit('message')",
        "atexit.register(print, 'atexit'); threading.Timer(0.1, print, ['thread']).start()",
        "print(b'GIVEN=value' in open('/proc/self/environ', 'rb').read().split(b'\\0'))",
        "print([str(signal.getsignal(n)) for n in (2, 13, 15)], signal.pthread_sigmask(signal.SIG_BLOCK, ()))",
        "os.kill(os.getpid(), signal.SIGKILL)",
        "os.kill(os.getpid(), signal.SIGTERM); time.sleep(60)",
    ],
)
def test_a_forked_script_prints_and_exits_as_an_ordinary_process(start: Start, code: str) -> None:
    results = []
    for fork in (False, True):
        process = start(code, fork=fork, GIVEN="value")
        results.append((*process.communicate("line\n", timeout=60), process.returncode))
    assert results[0] == results[1] and "Traceback" not in results[0][1]


def test_an_uncaught_exception_prints_its_traceback_and_gives_status_1(start: Start) -> None:
    process = start("raise ValueError('wrong')")
    assert process.communicate(timeout=60)[1].endswith("ValueError: wrong\n") and process.returncode == 1


def test_a_signal_to_the_proxy_reaches_the_scripts_handler(start: Start) -> None:
    # Python would notice a signal that arrives just before one long sleep only after that sleep.
    process = start("signal.signal(15, lambda *_: sys.exit(7)); print(flush=True); [time.sleep(1) for _ in range(60)]")
    process.stdout.readline()
    process.send_signal(signal.SIGTERM)
    assert process.wait(30) == 7


def test_killing_the_proxy_kills_the_script(start: Start) -> None:
    process = start("print(os.getpid(), flush=True); time.sleep(60)")
    script = psutil.Process(int(process.stdout.readline()))
    process.kill()
    assert not psutil.wait_procs([script], timeout=30)[1]


def test_a_script_with_other_import_time_variables_is_not_forked(start: Start) -> None:
    assert start("", forked=False, MALLOC_ARENA_MAX="1").wait(60) == 0


def test_neighbouring_ranks_have_different_hash_seeds(start: Start) -> None:
    if "PYTHONHASHSEED" in os.environ:
        pytest.skip("the hash seed is fixed")
    hashes = [int(start("print(hash('x'))", RANK=rank).communicate(timeout=60)[0]) for rank in "012"]
    assert hashes[0] not in hashes[1:]


def run_pytest(directory, tests, *arguments, setup=""):
    """Run the tests in this text with the suite's plugins, and return the process."""
    (directory / "conftest.py").write_text(f"pytest_plugins = {PLUGINS}\n{setup}\n")
    (directory / "test_example.py").write_text(f"import multiprocessing, os, subprocess, sys, pytest\n{tests}")
    variables = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": "", "PYTHONPATH": str(ROOT)}
    env = {name: value for name, value in os.environ.items() if not name.startswith("HETURUN_")}
    command = [sys.executable, "-m", "pytest", "-rA", "-W", "ignore", *arguments]
    return subprocess.run(command, cwd=directory, env=env | variables, capture_output=True, text=True, timeout=250)


ON_A_FAST_MACHINE = (
    "from tests.helpers.plugins import budgets; budgets.time_reference_load = lambda: budgets.REFERENCE_LOAD_S / 3"
)


def reported(outcome, done):
    return sorted(re.findall(rf"(?m)^{outcome} test_example.py::(\S+)", done.stdout))


def test_only_marked_tests_may_start_python_and_a_run_ends_with_its_costs(tmp_path):
    (tmp_path / "torch").mkdir()
    (tmp_path / "torch/__init__.py").write_text(
        "from . import _utils\nimport time\nwhile time.process_time() < 1: pass"
    )
    (tmp_path / "torch/_utils.py").touch()
    tests = """
def test_script(): subprocess.run([sys.executable, '-c', ''])
def test_worker(): multiprocessing.Process().start()
def test_tool(): subprocess.run(['true'])
@pytest.mark.integration
def test_marked(): subprocess.run([sys.executable, '-c', 'import torch'])
"""
    done = run_pytest(tmp_path, tests, "--record-costs", "costs.tsv", setup=ON_A_FAST_MACHINE)
    assert reported("ERROR", done) == ["test_script", "test_worker"]
    assert "needs @pytest.mark.integration" in done.stdout
    assert "CPU seconds, 2 launches, 1 fresh imports of torch" in done.stdout
    assert re.search(r"the dearest tests\n +[\d.]+ +[\d.]+ +1 +1  test_example.py::test_marked", done.stdout)
    assert read_recorded_costs(tmp_path / "costs.tsv")["test_example.py::test_marked"] >= 3
    assert "4 passed, 2 errors" in done.stdout.splitlines()[-1]


TIERED = """
def test_cheap(): pass
def test_dear(): pass
@pytest.mark.integration
@pytest.mark.quick(cases=['a*'])
@pytest.mark.thorough(except_cases=['a*', 'b'])
@pytest.mark.search(except_cases=['a*', 'b', 'c'])
@pytest.mark.parametrize('case', ['a1', 'b', 'c', 'e'])
def test_job(case): pass
"""
WITH_COSTS = (
    "from tests.helpers.plugins import tiers; tiers._recorded_costs = lambda: {'test_example.py::test_dear': 9}"
)


@pytest.mark.parametrize(
    ("tier", "expected"),
    [("quick", ["test_cheap", "test_job[a1]"]), ("ci", ["test_dear", "test_job[b]"]), ("long", ["test_job[c]"])],
)
def test_every_test_is_in_one_tier(tmp_path, tier, expected):
    assert reported("PASSED", run_pytest(tmp_path, TIERED, "--tiers", tier, setup=WITH_COSTS)) == expected


def test_the_tests_of_a_file_and_a_group_run_together_so_that_they_share_its_fixtures(tmp_path):
    tests = """
pytestmark = [pytest.mark.integration, pytest.mark.xdist_group('gpu')]
def test_cheap(): pass
def test_dear(): pass
"""
    (tmp_path / "test_other.py").write_text(f"import pytest\n{tests}")
    costs = {
        "example.py::test_cheap": 1,
        "example.py::test_dear": 8,
        "other.py::test_cheap": 2,
        "other.py::test_dear": 9,
    }
    recorded = {f"test_{name}": seconds for name, seconds in costs.items()}
    setup = f"from tests.helpers.plugins import tiers; tiers._recorded_costs = lambda: {recorded}"
    done = run_pytest(tmp_path, tests, setup=setup)
    assert re.findall(r"(?m)^PASSED test_(\w+).py", done.stdout) == ["other", "other", "example", "example"]


def test_a_mark_that_names_no_case_is_an_error(tmp_path):
    assert "test_job has no case 'd'" in run_pytest(tmp_path, TIERED.replace("['a*'])", "['d'])")).stdout


LOADS = """
import time
from tests.helpers.plugins.budgets import time_reference_load
@pytest.mark.parametrize('round', range(10))
def test_load(round):
    time.sleep(0.3)
    for _ in range(5): time_reference_load()
"""


@pytest.mark.parametrize(("budget_s", "status"), [(0.4, 1), (2.5, 0)])
def test_a_tier_fails_over_its_budget_of_reference_seconds_which_leave_out_waiting(tmp_path, budget_s, status):
    """Fifty reference loads are one reference second on any machine."""
    setup = (
        f"from tests.helpers.plugins import budgets\nbudgets.BUDGETS_S['quick'] = {budget_s}\nbudgets.LOAD_EVERY_S = 0"
    )
    done = run_pytest(tmp_path, LOADS, setup=setup)
    assert done.returncode == status, done.stdout
    assert (f"reference seconds, and its budget is {budget_s};" in done.stdout) == bool(status)


def test_every_test_is_in_one_area(tmp_path):
    (tmp_path / "test_schedules.py").write_text("def test_order(): pass")
    for area, file in (("core", "test_schedules.py"), ("frontends", "test_example.py")):
        done = run_pytest(tmp_path, "def test_script(): pass", "--area", area)
        assert re.findall(r"(?m)^PASSED (\S+)::", done.stdout) == [file]


def test_a_resumed_run_repeats_only_failures(tmp_path):
    tests = "".join(f"def test_{n}(): assert {n} != 3\n" for n in range(6))
    first = run_pytest(tmp_path, tests, "--resume", "passed")
    assert reported("PASSED", first) == [f"test_{n}" for n in (0, 1, 2, 4, 5)]
    resumed = run_pytest(tmp_path, tests.replace("!= 3", "!= 9"), "--resume", "passed")
    assert reported("PASSED", resumed) == ["test_3"]


def test_only_a_failed_test_keeps_its_large_files(tmp_path):
    (tmp_path / "data").mkdir()
    (tmp_path / "data/shard").write_bytes(bytes(LARGE_BYTES))
    tests = f"""
@pytest.mark.parametrize('outcome', ['passes', 'fails'])
def test_job(tmp_path, outcome):
    (tmp_path / 'saved').mkdir()
    (tmp_path / 'saved' / f'{{outcome}}.weights').write_bytes(bytes({LARGE_BYTES}))
    (tmp_path / f'{{outcome}}.log').write_text('step 1')
    (tmp_path / 'data').symlink_to(os.path.abspath('data'))
    assert outcome == 'passes'
"""
    run_pytest(tmp_path, tests, "--basetemp", "base")
    kept = {name for _, _, names in os.walk(tmp_path / "base") for name in names}
    assert kept == {"passes.log", "fails.log", "fails.weights"}
    assert (tmp_path / "data/shard").exists()


@thorough
def test_a_worker_has_its_own_session_and_ctrl_c_still_reaches_its_commands(tmp_path):
    tests = """
def test_command():
    assert os.getsid(0) == os.getpid()
    subprocess.Popen(['sh', '-c', f'trap "echo > interrupted" INT; (kill -INT {os.getppid()}; exec sleep 30)']).wait()
"""
    done = run_pytest(tmp_path, tests, "-p", "xdist.plugin", "-n", "1")
    assert done.returncode == pytest.ExitCode.INTERRUPTED, done.stdout
    wait_until((tmp_path / "interrupted").exists, within_s=60)


@thorough
def test_an_interrupted_run_records_only_the_functions_that_it_ran_whole(tmp_path):
    tests = """
import time
cases = pytest.mark.parametrize('case', 'ab')
@cases
@pytest.mark.thorough(except_cases=['a'])
def test_whole(case):
    end = time.process_time() + 0.2
    while time.process_time() < end: pass
@cases
def test_selected(case): pass
def test_failed(): assert False
def test_skipped(): pytest.skip()
@cases
def test_interrupted(case):
    if case == 'b': os.kill(os.getpid(), 15)
"""
    kept = ["selected", "failed", "skipped", "interrupted"]
    prefix = "test_example.py::test_"
    (tmp_path / "costs.tsv").write_text("".join(f"9\t{prefix}{name}\n" for name in ("whole", "deleted", *kept)))
    selected = [prefix + name for name in ("whole", "selected[a]", *kept[1:])]
    run_pytest(tmp_path, tests, "--tiers=quick,long", "--record-costs=costs.tsv", *selected, setup=ON_A_FAST_MACHINE)
    expected = {prefix + name: 9 for name in kept} | {f"{prefix}whole": 0.6, f"{prefix}whole long": 0.6}
    assert read_recorded_costs(tmp_path / "costs.tsv") == pytest.approx(expected, abs=1)


@thorough(except_cases=["without-data-*"])
@pytest.mark.parametrize(("machine", "status"), [("without-data", 1), ("with-data", 1), (None, 0)])
def test_unlisted_skips_are_printed_and_fail_a_run_that_names_its_machine(tmp_path, machine, status):
    (tmp_path / "test_module.py").write_text("import pytest\npytest.skip('no library', allow_module_level=True)")
    tests = """
def test_data(): pytest.skip('no real data at /data')
@pytest.mark.skipif(True, reason='no tool')
def test_tool(): pass
"""
    options = [f"--machine={machine}"] if machine else []
    done = run_pytest(tmp_path, tests, "-p", "xdist.plugin", "-n", "1", *options)
    expected = {"no library", "no tool"}
    if machine == "with-data":  # the run has no HETURUN_TEST_DATA
        expected.add("no real data at /data")
    assert set(re.findall(r"(?m)^ +1  (.*); such as", done.stdout)) == expected
    assert done.returncode == status


@thorough
@pytest.mark.forkable
def test_a_fork_has_the_namespaces_and_the_rights_of_its_host():
    code = """
import os, platform, re
print(platform.node(), os.stat('/proc/self/environ').st_uid, os.readlink('/proc/self/ns/net'))
print(re.findall('(?:Uid|Gid|Groups|CapEff|CapPrm|NoNewPrivs):.*', open('/proc/self/status').read()))
print(os.listdir(os.environ['TMPDIR']), open('/etc/hosts').read())
"""
    with nat_hosts() as net:
        (net.private("w1") / "script.py").write_text(f"import sys; print('torch' in sys.modules){code}")
        python = net.command("w1", ["env", "--chdir", str(net.local), sys.executable])
        forked = subprocess.check_output([*python, "script.py"], text=True, timeout=60)
        ordinary = subprocess.check_output([*python, "-c", code], text=True, timeout=60)
    has_server = ENABLED in os.environ and Path(os.environ[ENABLED], "0.socket").exists()
    assert forked == f"{has_server}\n{ordinary}"


def test_a_forkable_test_that_is_not_forked_fails(tmp_path):
    (tmp_path / "script.py").touch()
    tests = """
pytestmark = [pytest.mark.integration, pytest.mark.forkable]
def start(**variables): subprocess.run([sys.executable, 'script.py'], env=os.environ | variables, check=True)
def test_forked(): start()
def test_declined(): start(HF_HOME='elsewhere')
def test_without_the_hook(): start(PYTHONPATH='')
"""
    without_imports = "from tests.helpers.plugins.forking import plugin; plugin.PRELOAD = ()"
    done = run_pytest(tmp_path, tests, "--fork-server", setup=without_imports)
    assert reported("ERROR", done) == ["test_declined", "test_without_the_hook"]
    assert "HF_HOME=elsewhere" in done.stdout


@thorough
def test_scenarios_share_a_launch_and_go_on_after_one_has_failed(tmp_path):
    tests = """
import time
from tests.helpers.plugins.scenarios import scenario
@scenario('2x1')
@pytest.mark.parametrize('case', ['first', 'second', 'fails', 'last'])
def test_ranks(case):
    assert os.environ['HETURUN_ARGS'] == '--placement 2x1'
    if (case, os.environ['RANK']) == ('second', '0'):
        time.sleep(1)  # rank 1 must not fail meanwhile
    assert (case, os.environ['RANK']) != ('fails', '1'), 'only on rank 1'
"""
    done = run_pytest(tmp_path, tests)
    assert reported("PASSED", done) == ["test_ranks[first]", "test_ranks[last]", "test_ranks[second]"]
    assert reported("FAILED", done) == ["test_ranks[fails]"]
    assert "only on rank 1" in done.stdout
    assert " 2 launches" in done.stdout


def test_scenarios_divide_the_cost_of_their_forked_job_by_their_durations(tmp_path):
    (tmp_path / "events").write_text("cpu\tlaunches\t18\ncpu\tother_layout\t5\ncpu\tordinary\t7\n")
    collected = costs.Costs(tmp_path / "events")
    for test, duration, shared in [
        ("launches", 1.0, {"scenario_layout": "2x2"}),
        ("follows", 8.0, {"scenario_layout": "2x2"}),
        ("other_layout", 1.0, {"scenario_layout": "2x1"}),
        ("ordinary", 1.0, {}),
    ]:
        collected.pytest_runtest_logreport(SimpleNamespace(nodeid=test, duration=duration, passed=True, **shared))
    assert collected.cpu_seconds_by_test() == {"launches": 2, "follows": 16, "other_layout": 5, "ordinary": 7}


def test_a_free_port_is_given_out_once_and_a_job_can_listen_on_it(monkeypatch: pytest.MonkeyPatch) -> None:
    port = free_port()
    with socket.create_server(("127.0.0.1", 0)) as busy:
        monkeypatch.setattr("tests.helpers.ports.PORTS", [port, busy.getsockname()[1]])
        with pytest.raises(OSError, match="are in use"):
            free_port()
    socket.create_server(("127.0.0.1", port)).close()


def test_a_child_that_has_ended_counts_before_it_is_reaped():
    with subprocess.Popen(["sh", "-c", "i=0; while [ $i -lt 100000 ]; do i=$((i + 1)); done"]) as child:
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        zombie = psutil.Process(child.pid)
        with mock.patch.object(psutil.Process, "children", side_effect=[[zombie], []]):  # without other tests' servers
            assert costs._cpu_seconds_of_running_descendants() == sum(zombie.cpu_times()[:4]) > 0
