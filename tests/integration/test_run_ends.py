"""The two ends of a run, through the launcher: which job a command adopts, and what a signal or a freeze leaves."""

import re
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress

import psutil
import pytest
import torch
from safetensors.torch import load_file

from tests.conftest import thorough
from tests.helpers.heturun_jobs import HETURUN, JOB_LIMIT_S, clean_environment, heturun
from tests.unit.train.test_kept_weights import plain_weights

FITTING = """
import os, signal, sys, time, heturun, torch
from pipeline.checkpointing import recovery
from tests.unit.train.test_kept_weights import X, Y, net
recovery.RECOVERY_INTERVAL_S = float(os.environ.get("INTERVAL", 0.3))
class Freezing:
    def save_pretrained(self, directory, **_):
        if not os.path.exists("frozen"):
            open("frozen", "w").close()
            os.kill(os.getpid(), signal.SIGSTOP)
model = net()
optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
optimizer.register_step_pre_hook(lambda *_: print("STEP", flush=True) or time.sleep(0.2 * os.path.exists("slow")))
result = heturun.fit(model, (X, Y), optimizer=optimizer, batch_size=4, no_plots=True)
end = os.environ.get("END", "export")
if end == "export":
    result.export("model.safetensors")
elif end == "freeze":
    os.makedirs("tuned", exist_ok=True)
    result.export("tuned", processing_class=Freezing())
elif result.is_main:
    exec(end)
"""
VALIDATING = """
import os, subprocess, time, heturun, torch
from pipeline.checkpointing import recovery
from tests.unit.train.test_kept_weights import X, Y, net
recovery.RECOVERY_INTERVAL_S = 0.3
class Rows(torch.utils.data.Dataset):
    def __init__(self, size):
        self.size = size
    def __len__(self):
        return self.size
    def __getitem__(self, number):
        if torch.utils.data.get_worker_info() and not os.path.exists("trained"):
            decoder = subprocess.Popen(["sleep", "5"])
            decoder.terminate()
            print("DECODER", decoder.wait(), flush=True)
        if self.size > 160 and os.path.exists("trained"):
            print("VALIDATES", flush=True)
            time.sleep(0.01)
        return X[0], Y[0]
def step(*_):
    open("trained", "w").close()
    print("STEP", flush=True)
    time.sleep(0.1)
model = net()
optimizer = torch.optim.SGD(model.parameters(), 0.01)
optimizer.register_step_pre_hook(step)
heturun.fit(model, Rows(160), val=Rows(20000), optimizer=optimizer, batch_size=4, workers=1, no_plots=True)
"""
LOADING = """
import os, time, torch, transformers
class Rows(torch.utils.data.Dataset):
    def __init__(self, name):
        self.name = name
    def __len__(self):
        return 4000
    def __getitem__(self, number):
        if number >= 64 and os.environ["SLOW"] == self.name and torch.utils.data.get_worker_info():
            print("READING", flush=True)
            time.sleep(0.1)
        return {"x": torch.full((4,), number % 2.0), "labels": torch.tensor(number % 2)}
class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.second = torch.nn.Linear(4, 8), torch.nn.Linear(8, 2)
    def forward(self, x, labels):
        logits = self.second(self.first(x))
        return {"loss": torch.nn.functional.cross_entropy(logits, labels), "logits": logits}
class Tell(transformers.TrainerCallback):
    def on_step_end(self, *_, **__):
        print("STEP", flush=True)
    def on_prediction_step(self, *_, **__):
        print("EVALUATES", flush=True)
def train():
    arguments = transformers.TrainingArguments(
        "out", dataloader_num_workers=1, dataloader_multiprocessing_context=os.environ["METHOD"], use_cpu=True,
        eval_strategy="steps", eval_steps=3 if os.environ["SLOW"] == "eval" else 1000, disable_tqdm=True,
    )
    data = {"train_dataset": Rows("train"), "eval_dataset": Rows("eval")}
    transformers.Trainer(Net(), arguments, **data, callbacks=[Tell()]).train()
if __name__ == "__main__":
    train()
"""
TUNING = """
import os, sys, time, torch, transformers
from tests.unit.train.test_bare_resume import save_llama
base, offset = map(int, os.environ["EXPERIMENT"].split())
save_llama(f"base{base}", base)
class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        rows = [(torch.arange(4) * (number + 1) + offset) % 16 for number in range(8)]
        return iter([{"input_ids": row, "labels": row} for row in rows])
class Slow(transformers.TrainerCallback):
    def on_step_end(self, *_, **__):
        print("STEP", flush=True)
        time.sleep(0.3 * os.path.exists("slow"))
arguments = transformers.TrainingArguments("run", max_steps=60, per_device_train_batch_size=2, disable_tqdm=True)
model = transformers.AutoModelForCausalLM.from_pretrained(f"base{base}")
transformers.Trainer(model, arguments, train_dataset=Stream(), callbacks=[Slow()]).train()
"""

pytestmark = [pytest.mark.integration, pytest.mark.forkable]


def command(folder, script, launcher, flags=""):
    (folder / "train.py").write_text(script)
    return [*launcher.split(), sys.executable, "train.py", *flags.split()]


@contextmanager
def started(folder, words, **variables):
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    process = subprocess.Popen([*HETURUN, *words], cwd=folder, env=clean_environment(**variables), **output)
    try:
        yield process
    finally:
        process.kill()
        process.communicate()


def stop_after(folder, words, word, count, *, all_processes=False, number=signal.SIGTERM, **variables):
    """Send a signal once `count` lines have the word; return the job's exit status and output."""
    with started(folder, words, **variables) as process:
        lines = []
        while sum(word in line for line in lines) < count:
            lines.append(process.stdout.readline())
            assert lines[-1], "".join(lines)
        for child in psutil.Process(process.pid).children(recursive=True) if all_processes else ():
            with suppress(psutil.NoSuchProcess):
                child.terminate()
        process.send_signal(number)
        rest, _ = process.communicate(timeout=JOB_LIMIT_S)
    return process.returncode, "".join(lines) + rest


def test_a_long_run_without_checkpoints_saves_at_sigterm_and_resumes_as_its_message_says(tmp_path):
    (tmp_path / "slow").touch()
    words = command(tmp_path, FITTING, "-w 2", "--placement 2x1")
    status, output = stop_after(tmp_path, words, "STEP", 12)
    assert status == 128 + signal.SIGTERM, output
    stopped = re.search(r"the job stops after (\d+) updates", output)[1]
    resume = re.search(rf"last checkpoint: \S+ after {stopped} updates; to continue from it, add (.*)", output)[1]
    (tmp_path / "slow").unlink()
    done = heturun(*words, *resume.split(), cwd=tmp_path)
    assert f"after {stopped} updates" in done.stdout, done.stdout + done.stderr
    torch.testing.assert_close(load_file(tmp_path / "model.safetensors"), plain_weights())


@thorough
@pytest.mark.parametrize(("word", "count"), [("STEP", 30), ("VALIDATES", 200)])
def test_a_long_run_without_checkpoints_saves_although_the_signal_has_ended_its_loaders(word, count, tmp_path):
    words = command(tmp_path, VALIDATING, "-w 2 --launcher local", "--placement 2x1")
    status, output = stop_after(tmp_path, words, word, count, all_processes=True)
    assert status == 128 + signal.SIGTERM and "the job stops" in output, output
    stopped = re.search(r"the job stops after (\d+) updates", output)[1]
    assert f"after {stopped} updates; to continue from it" in output
    assert stopped == "40" or word == "STEP"
    assert set(re.findall(r"DECODER (\S+)", output)) == {f"-{signal.SIGTERM:d}"}


@thorough
def test_stages_that_are_threads_offer_no_recovery_checkpoint(tmp_path):
    words = command(tmp_path, FITTING, "-w 2 --launcher threads", "--placement 2x1 --epochs 5")
    done = heturun(*words, cwd=tmp_path, END="pass", INTERVAL="0.01")
    assert done.returncode == 0 and "recovery" not in done.stdout + done.stderr, done.stdout + done.stderr
    assert not list(tmp_path.glob("out/recovery-*"))


@thorough
def test_a_short_run_without_checkpoints_just_ends_at_sigterm(tmp_path):
    (tmp_path / "slow").touch()
    status, output = stop_after(tmp_path, command(tmp_path, FITTING, "-w 1"), "STEP", 3, INTERVAL="1800")
    assert status == 128 + signal.SIGTERM and "checkpoint" not in output
    assert not list(tmp_path.glob("out/recovery-*"))


@thorough
@pytest.mark.parametrize(
    ("end", "stays"),
    [
        ("result.model", False),
        ("result.weights; sys.exit()", False),
        ("pass", True),
        ("result.model; sys.exit(3)", True),
        ("result.model; 1 / 0", True),
    ],
)
def test_the_recovery_checkpoint_goes_only_if_the_program_takes_the_weights_and_succeeds(end, stays, tmp_path):
    (tmp_path / "slow").touch()
    done = heturun(*command(tmp_path, FITTING, "-w 2", "--placement 2x1"), cwd=tmp_path, END=end)
    assert "recovery checkpoint" in done.stdout, done.stdout + done.stderr
    assert bool(list(tmp_path.glob("out/recovery-*"))) == stays


@thorough
def test_relaxed_replicas_keep_a_recovery_checkpoint_at_an_epochs_end(tmp_path):
    (tmp_path / "slow").touch()
    words = command(tmp_path, FITTING, "-w 2", "--placement 1x2 --preduce --epochs 2")
    done = heturun(*words, cwd=tmp_path, END="sys.exit(3)")
    (kept,) = tmp_path.glob("out/recovery-*")
    assert "after 10 updates; to continue" in done.stdout
    done = heturun(*words, "--resume", str(kept), cwd=tmp_path, INTERVAL="1800")
    assert done.returncode == 0 and done.stdout.count("STEP") == 20, done.stdout + done.stderr


@thorough
def test_a_rank_that_freezes_in_an_export_fails_and_is_restarted(tmp_path):
    words = command(tmp_path, FITTING, "-w 2 --max-restarts 1", "--placement 2x1 --timeout 10 --checkpoint ck --resume")
    done = heturun(*words, cwd=tmp_path, END="freeze")
    assert done.returncode == 0 and "the export has not finished within 20 s" in done.stderr, done.stdout + done.stderr
    assert [path.name for path in (tmp_path / "tuned").iterdir()] == ["model.safetensors"]
    torch.testing.assert_close(load_file(tmp_path / "tuned/model.safetensors"), plain_weights())


@thorough
@pytest.mark.parametrize(
    ("method", "layout", "slow"),
    [("forkserver", "2x1", "train"), ("spawn", "1x2 --local-sgd", "train"), ("forkserver", "1x2", "eval")],
)
def test_a_trainer_saves_although_the_signal_has_ended_its_loaders(method, layout, slow, tmp_path):
    words = command(tmp_path, LOADING, "-w 2 --launcher local --trainer")
    variables = {"METHOD": method, "SLOW": slow, "HETURUN_ARGS": f"--placement {layout}"}
    word, count = ("STEP", 8) if slow == "train" else ("EVALUATES", 24)
    status, output = stop_after(tmp_path, words, word, count, all_processes=True, **variables)
    assert status == 128 + signal.SIGTERM and "eval_loss" not in output, output
    assert list(tmp_path.glob("out/checkpoint-*/trainer_state.json")), output


@thorough
@pytest.mark.parametrize("front_end", ["trainer", "fit"])
def test_a_script_without_a_guard_is_refused_before_it_trains_twice(front_end, tmp_path):
    script = LOADING.replace('if __name__ == "__main__":\n    train()', "train()")
    if front_end == "fit":
        process = "multiprocessing.get_context('spawn').Process(target=print)"
        script = f"import multiprocessing\n{FITTING}\nprocess = {process}; process.start(); process.join()"
    words = command(tmp_path, script, "-w 1 --trainer" if front_end == "trainer" else "-w 1")
    done = heturun(*words, cwd=tmp_path, METHOD="spawn", SLOW="")
    assert done.returncode == 2 and 'under if __name__ == "__main__":' in done.stderr, done.stdout + done.stderr
    assert done.stdout.count("STEP") == (0 if front_end == "trainer" else 20)


@thorough
def test_a_script_adopts_a_job_only_with_its_pretrained_model_and_its_stream(tmp_path):
    words = command(tmp_path, TUNING, "--no-standby -w 1 --trainer --replan")
    variables = {"HETURUN_ARGS": "--snapshot-every 1s", "XDG_STATE_HOME": str(tmp_path / "state")}
    (tmp_path / "slow").touch()
    stop_after(tmp_path, words, "STEP", 12, number=signal.SIGINT, EXPERIMENT="0 0", **variables)
    (tmp_path / "slow").unlink()
    for experiment, reason in [("1 0", "other pretrained weights"), ("0 1", "its stream begins with other samples")]:
        done = heturun(*words, cwd=tmp_path, EXPERIMENT=experiment, **variables)
        assert done.returncode == 2 and re.search(f"{reason}.*--start-afresh", done.stderr), done.stdout + done.stderr
    done = heturun(*words, cwd=tmp_path, EXPERIMENT="0 0", **variables)
    assert done.returncode == 0 and 0 < done.stdout.count("STEP") < 60, done.stdout + done.stderr


@thorough
def test_a_second_process_group_at_the_same_port_gets_a_hint(tmp_path):
    # Whether a real second group fails or hangs depends on a race.
    error = "Gloo connectFullMesh failed with [pair.cc:152] timed out connecting: SO_ERROR: Connection refused"
    program = f"raise RuntimeError({error!r})"
    done = heturun(*command(tmp_path, program, "-w 2 --ddp"), cwd=tmp_path)
    assert done.returncode == 1 and "give each group a new port" in done.stderr, done.stdout + done.stderr
