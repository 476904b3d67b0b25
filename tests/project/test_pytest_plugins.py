"""The suite's own machinery: forked scripts behave as ordinary processes, and unmarked tests cannot start any."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from tests.helpers.forking.plugin import ENABLED, ROOT, SITE, start_servers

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
    process = start("signal.signal(15, lambda *_: sys.exit(7)); print(flush=True); time.sleep(60)")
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


def test_only_marked_tests_may_start_python(tmp_path: Path) -> None:
    (tmp_path / "test_example.py").write_text(
        "import multiprocessing, subprocess, sys, pytest\n"
        "def test_script(): subprocess.run([sys.executable, '-c', ''])\n"
        "def test_worker(): multiprocessing.Process().start()\n"
        "def test_tool(): subprocess.run(['true'])\n"
        "@pytest.mark.integration\n"
        "def test_marked(): test_script()\n"
    )
    command = [sys.executable, "-m", "pytest", "-p", "tests.helpers.integration_marker", "--strict-markers", "-rE"]
    env = {**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    output = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=60).stdout
    errors = [line.split()[1].partition("::")[2] for line in output.splitlines() if line.startswith("ERROR ")]
    assert errors == ["test_script", "test_worker"] and "needs @pytest.mark.integration" in output, output


@pytest.mark.parametrize(
    ("variables", "pattern", "expected"),
    [
        ({}, "a*", "2 passed, 2 skipped"),
        ({"HETURUN_THOROUGH": "1"}, "a*", "4 passed"),
        ({}, "c", "test_cases has no case 'c'"),
    ],
)
def test_long_tests_run_on_request_except_for_the_named_cases(tmp_path, monkeypatch, variables, pattern, expected):
    (tmp_path / "test_example.py").write_text(
        "import pytest\n"
        "@pytest.mark.thorough\n"
        "def test_long(): pass\n"
        f"@pytest.mark.thorough(except_cases=[{pattern!r}])\n"
        "@pytest.mark.parametrize('case', ['a1', 'a2', 'b'])\n"
        "def test_cases(case): pass\n"
    )
    monkeypatch.delenv("HETURUN_THOROUGH", raising=False)
    command = [sys.executable, "-m", "pytest", "-p", "tests.helpers.thorough_marker", "--strict-markers"]
    env = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": "", **variables}
    assert expected in subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=60).stdout
