"""Programs for torchrun under `heturun --ddp`, without it, and half converted to heturun's API."""

import signal
import socket
import subprocess
import sys

import pytest
import torch
from torch import nn

import heturun as api
from pipeline.core.all_reduce_codecs import PRETEND_HOSTS
from tests.conftest import ROOT, thorough
from tests.helpers.heturun_jobs import HETURUN, JOB_LIMIT_S, LIMIT_S, clean_environment, heturun, job, program
from tests.helpers.log_capture import logged_lines
from tests.helpers.netns import two_hosts
from tests.helpers.plugins.scenarios import is_first_rank, scenario
from tests.helpers.ports import free_port
from tests.integration.test_heturun_jobs import run_in_terminal

DDP_SCRIPT = """
import copy, sys, torch, torch.distributed as dist
from heturun.ddp import HookState, comm_hook
dist.init_process_group("gloo")
rank, size = dist.get_rank(), dist.get_world_size()
torch.manual_seed(0)
inputs, plain = torch.randn(12, 4), torch.nn.Linear(4, 1)
model = torch.nn.parallel.DistributedDataParallel(copy.deepcopy(plain))
model.register_comm_hook(HookState(model), comm_hook)
plain(inputs).square().mean().backward()
model(inputs[rank::size]).square().mean().backward()
torch.testing.assert_close(model.module.weight.grad, plain.weight.grad)
print("trained as", rank, "of", size, "with", *sys.argv[1:])
dist.destroy_process_group()
"""
UNCHANGED_MODEL = """
wide = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(256, 256))
rows = torch.randn(size, 256)
wide(rows[rank]).sum().backward()
error = (wide.module.weight.grad - rows.mean(dim=0)).abs().max()
assert 1e-4 < error < 0.05, error
"""
LISTENERS = """
import ipaddress, os, psutil
agent = psutil.Process(os.getppid())
processes = [agent.parent(), agent, *agent.children(recursive=True)]
listeners = [c.laddr for p in processes for c in p.net_connections("tcp") if c.status == psutil.CONN_LISTEN]
assert int(os.environ["MASTER_PORT"]) in [port for _, port in listeners], listeners
assert all(ipaddress.ip_address(ip).is_loopback for ip, _ in listeners), listeners
dist.barrier()
"""
FRAMEWORKS = """
import os, heturun, torch, accelerate, lightning
accelerator = accelerate.Accelerator(cpu=True)
assert (accelerator.num_processes, len(accelerator.prepare(torch.utils.data.DataLoader(range(8))))) == (2, 4)

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
    def training_step(self, batch):
        return self.layer(batch).sum()
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

options = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
trainer = lightning.Trainer(accelerator="cpu", devices=2, strategy="ddp", max_epochs=1, **options)
trainer.fit(Module(), torch.utils.data.DataLoader(torch.ones(8, 1)))
assert (trainer.world_size, trainer.global_rank, trainer.global_step) == (2, int(os.environ["RANK"]), 4)
"""
SLOW_SAVE = """
def save(*_):
    time.sleep(SECONDS)
    print("saved")
    sys.exit()
if rank == 0:
    signal.signal(signal.SIGTERM, save)
print("ready")
time.sleep(600)
"""


def test_a_ddp_script_has_the_gradient_of_one_process(tmp_path):
    (tmp_path / "ddp.py").write_text(DDP_SCRIPT.replace("dist.destroy", f"{UNCHANGED_MODEL}dist.destroy"))
    command = (sys.executable, "ddp.py", "--placement", "2x1", "--replan")
    options = ("-w", "2", "--ddp", "--compressor", "int8", "--env", f"{PRETEND_HOSTS}=2")
    done = heturun(*options, *command, cwd=tmp_path, MASTER_ADDR="other.invalid")
    assert done.returncode == 0, done.stderr
    for rank in (0, 1):
        assert f"trained as {rank} of 2 with --placement 2x1 --replan" in done.stdout


@thorough
def test_a_job_on_one_machine_listens_only_on_the_loopback_interface(tmp_path):
    (tmp_path / "ddp.py").write_text(DDP_SCRIPT.replace("dist.destroy", f"{LISTENERS}dist.destroy"))
    done = heturun("-w", "2", "--ddp", sys.executable, "ddp.py", cwd=tmp_path)
    assert (done.returncode, done.stderr) == (0, "")


@thorough
def test_a_program_may_set_a_port_of_its_own(tmp_path):
    own_port = f"import os; os.environ.update(MASTER_ADDR='localhost', MASTER_PORT='{free_port()}')"
    (tmp_path / "ddp.py").write_text(own_port + DDP_SCRIPT)
    done = heturun("-w", "2", "--ddp", sys.executable, "ddp.py", cwd=tmp_path)
    assert done.stdout.count("trained as") == 2, done.stderr


@thorough
def test_a_port_that_is_taken_is_a_usage_error():
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        done = heturun("-w", "2", "--ddp", "--env", f"MASTER_PORT={port}", "true")
    assert done.returncode == 2 and f"cannot listen on 127.0.0.1, port {port}" in done.stderr


@thorough
@pytest.mark.parametrize("launcher", ["auto", "mpi"])
def test_it_trains_on_unequal_hosts(tmp_path, launcher):
    (tmp_path / "ddp.py").write_text(DDP_SCRIPT)
    (tmp_path / "hosts.yml").write_text("nodes: [{host: w0, workers: 1, chief: true}, {host: w1, workers: 2}]")
    with two_hosts(outer_card=True) as net:
        words = [
            *HETURUN,
            "-c",
            "hosts.yml",
            "-i",
            str(net.key),
            "--launcher",
            launcher,
            "--ddp",
            sys.executable,
            "ddp.py",
        ]
        options = {"cwd": tmp_path, "env": clean_environment(), "timeout": JOB_LIMIT_S}
        done = subprocess.run(net.command("w0", words), capture_output=True, text=True, **options)
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("of 3 with") == 3


@thorough
def test_accelerate_and_lightning_see_all_ranks(tmp_path):
    pytest.importorskip("lightning")
    (tmp_path / "frameworks.py").write_text(FRAMEWORKS)
    done = heturun("-w", "2", "--ddp", sys.executable, "frameworks.py", cwd=tmp_path)
    assert done.returncode == 0, done.stderr


BAR = """
import sys, time
from rich.progress import Progress
assert sys.stdout.isatty() and sys.stderr.isatty()
with Progress() as bars:
    bars.add_task("training", completed=30)
    bars.add_task("validation", completed=60)
    deadline = time.monotonic() + 60
    while "60%" not in open(sys.argv[1]).read():
        assert time.monotonic() < deadline
        time.sleep(0.1)
"""


@thorough
def test_a_bar_from_rich_is_seen_on_a_terminal_while_it_runs_and_the_log_has_no_control_codes(tmp_path):
    (tmp_path / "bar.py").write_text(BAR)
    log = tmp_path / "rank0-localhost-stage0-pipeline0.log"
    words = ["-w", "1", "--log-dir", str(tmp_path), "--ddp", sys.executable, str(tmp_path / "bar.py"), str(log)]
    shown = run_in_terminal([*HETURUN, *words])
    assert 2 <= shown.count("60%") < 10
    assert shown.count("30%") - shown.count("60%") in (0, 1)  # the display's height is unknown until its second frame
    assert "\x1b" not in log.read_text()


@thorough
def test_a_failed_rank_ends_the_job_with_its_status():
    with job("-w", "2", "--ddp", code="sys.exit(7) if rank else time.sleep(600)") as running:
        assert running.finish(within_s=LIMIT_S) == 7
        assert "rank 1" in running.lines[-1] and not running.left()


@thorough
@pytest.mark.parametrize(("seconds", "grace", "ending"), [(6, "60", "saved"), (600, "1", "grace period expired")])
def test_a_rank_has_the_grace_period_to_save_although_the_signal_ends_another(seconds, grace, ending):
    with job("-w", "2", "--ddp", "--grace", grace, code=SLOW_SAVE.replace("SECONDS", str(seconds))) as running:
        running.wait_for_lines("ready", 2)
        running.process.send_signal(signal.SIGTERM)
        assert running.finish(within_s=LIMIT_S) == 128 + signal.SIGTERM
        assert any(ending in line for line in running.lines), running.lines
        assert not running.left()


@thorough
def test_a_missing_program_is_named():
    done = heturun("-w", "1", "--ddp", "no-such-program")
    assert done.returncode == 127 and "cannot start 'no-such-program'" in done.stderr


@thorough
@pytest.mark.parametrize(("option", "status"), [("--launcher=local", 1), ("--trainer", 2), ("--split", 2)])
def test_without_the_option_a_ddp_script_is_told_of_it(tmp_path, option, status):
    (tmp_path / "ddp.py").write_text(DDP_SCRIPT)
    done = heturun("-w", "2", option, sys.executable, "ddp.py", cwd=tmp_path)
    assert done.returncode == status and "trained" not in done.stdout
    assert "--ddp" in done.stderr.splitlines()[-1], done.stderr


@thorough
def test_another_error_is_not_blamed_on_the_option():
    done = heturun("-w", "1", "--launcher", "local", *program("os.environ['MASTER_PLAN']"))
    assert "KeyError" in done.stderr and "--ddp" not in done.stderr


@thorough
def test_a_half_converted_script_keeps_its_group_and_equals_a_plain_loop(tmp_path):
    pytest.importorskip("accelerate")
    script = ROOT / "tests/helpers/scripts/half_converted.py"
    done = heturun("-w", "2", "--ddp", sys.executable, str(script), "--no-plots", cwd=tmp_path)
    assert done.returncode == 0 and "Traceback" not in done.stderr, done.stderr
    assert "your loader" not in done.stderr
    assert (tmp_path / "loop.safetensors").exists()


PIPELINE_THEN_TRAINER = """
import heturun, torch, transformers
class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}
rows = [{"x": torch.full((2,), index / 8)} for index in range(8)]
model = Model(2, 1)
left_open = heturun.Pipeline(model, torch.optim.SGD(model.parameters(), 0.1), batch_size=2)
left_open.evaluate(rows)
arguments = transformers.TrainingArguments("out", per_device_train_batch_size=2, num_train_epochs=1, use_cpu=True)
assert heturun.Trainer(Model(2, 1), arguments, train_dataset=rows).train().global_step == 2
"""


@thorough
def test_under_torchrun_a_trainer_follows_a_pipeline_whose_group_accelerate_has_found(tmp_path):
    (tmp_path / "both.py").write_text(PIPELINE_THEN_TRAINER)
    words = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2", "both.py"]
    options = {"cwd": tmp_path, "env": clean_environment(), "timeout": JOB_LIMIT_S}
    done = subprocess.run(words, capture_output=True, text=True, **options)
    assert done.returncode == 0, done.stderr


def small_model(norm=nn.Identity):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 4), norm(4), nn.Linear(4, 3))


@scenario("2x2")
@pytest.mark.parametrize(
    ("is_sharded", "options", "expected"),
    [
        (True, {"batch_size": 4}, []),
        (False, {}, ["identical batches"]),
        (True, {"batch_size": (6, 2), "microbatches": 2}, ["--batch-size 6,2 assigns pipeline 0 a batch size of 6"]),
    ],
)
def test_a_loop_is_warned_of_its_own_batches(is_sharded, options, expected):
    model = small_model()
    inputs = torch.randn(20, 4)
    with logged_lines() as lines, api.Pipeline(model, torch.optim.SGD(model.parameters(), 0.1), **options) as pipe:
        own_inputs = inputs[pipe.pipeline :: 2] if is_sharded else inputs
        for rows in own_inputs.split(4):
            pipe.step((rows, torch.zeros(len(rows), dtype=torch.int64)))
    warnings = [line for line in lines if "your loader" in line]
    if is_first_rank():
        assert len(warnings) == len(expected) and all(map(str.__contains__, warnings, expected)), lines


@scenario("2x2")
@pytest.mark.parametrize(
    ("norm", "sizes", "warns"),
    [(nn.BatchNorm1d, (14, 2), True), (nn.BatchNorm1d, (16, 8), False), (nn.LayerNorm, (14, 2), False)],
)
def test_typed_shares_that_leave_batch_norm_few_samples_get_a_warning(norm, sizes, warns):
    model = small_model(norm)
    data = (torch.randn(48, 4), torch.arange(48) % 3)
    with logged_lines() as lines:
        api.fit(model, data, batch_size=sizes, microbatches=1, max_steps=1, argv=["--no-plots"])
    warnings = [line for line in lines if "BatchNorm on pipeline 1" in line and "only 2 sample" in line]
    assert len(warnings) == (warns and is_first_rank())
