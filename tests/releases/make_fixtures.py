"""Run a release of this project and keep the files that it writes, for test_released_files.py.

    python tests/releases/make_fixtures.py caf1492
    python tests/releases/make_fixtures.py 1cac1df --python ENV/bin/python --only sgd adamw

The release is taken from git and runs in a virtual environment that has its dependencies and no heturun: an editable
install would supply today's modules to the old checkout. Without --python such an environment is made, which downloads
PyTorch. Every run leaves a folder RELEASE/NAME beside this script:

    command.json          the words behind `python3`, without those that name outputs
    checkpoint/           written after `STOP` updates
    result.safetensors    the weights that the release reached when it resumed from there, after `END` updates
    out/, metrics.jsonl, trace/, profile.json, results.json      of the runs that ask for them
    shards/               of the run `wiki`: what `heturun prepare-wiki` made of a generated text, and the run trains on

The runs of lora_script.py leave other files:

    checkpoint-4/, result.safetensors, trainer_state.json      a Trainer's checkpoint, and how that run ended
    job.key, tmp/         the key and the TMPDIR of a job with --replan whose launcher has received SIGTERM
    job.key.unfinished    that job's record beside its key, since 7ddd3acf, whose jobs also have --relay
                          in 4f0b6f8c they have --invite, and job.key is the invitation

The run `parquet` of parquet_script.py leaves images/, mid_epoch/ (its checkpoint after `STOP` updates), and the batches
that the release trained before and after it, in before.txt and after.txt.

The run `stopped_preset` of preset_script.py gets SIGTERM in its first epoch. It leaves images/, mid_epoch/ and
before.txt likewise, stopped.jsonl (its metrics), and stopped.safetensors (the checkpoint's export). finished.jsonl has
the metrics after the release has resumed the job and run it to its end. `stopped_zb_h1` and `stopped_powersgd` train on
the same images, and also leave the weights at that end, in finished.safetensors. Their mid_epoch/ has the journal.
`stopped_default` and `stopped_pipedream` are such jobs without a preset.
b7731d82/torch_2_16 holds the last checkpoint of `stopped_zb_h1` and its export, from a resume under torch 2.16.

The runs `tally_KIND` of tally_script.py get SIGTERM too. They leave mid_epoch/, and finished.safetensors from the
release's own resume. The runs `tally_replan*` are killed instead, so the snapshots in state/ are newer than the
checkpoint in mid_epoch/. Those whose name ends in `_key` also leave job.key and job.key.unfinished; in the others,
mid_epoch/replan-job.json names the job. The commands of `tally_replan_computed*` do not show their directory, so no
record names it, and it names no job. In e078bc71's `tally_replan` and `tally_replan_key`, the kill came before a
snapshot had followed the checkpoint. In e8e54f0a, a worker has named the directory, also for `tally_replan_trainer`.
`tally_replan_pretrained` has no checkpoint yet, so only its path names it.
`killed_tally` in stopped_jobs.py restores such a job.

`half_compare` is the output directory of a comparison that got SIGTERM in the second of its two trials, which runs
local SGD. In `half_compare_preduce`, that trial runs partial reduce.

3f12d12/short_batch holds checkpoints of `fit` and `Pipeline`; tests/unit/api/test_run_length.py describes their runs.
3f12d12/profile/levels.json is what `fit(measure=...)` wrote of `levels` in tests/unit/api/test_start_up.py.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

HERE = Path(__file__).resolve().parent
STOP, END = 4, 8
SHAPE = {
    "vocab_size": 32,
    "hidden_size": 8,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "intermediate_size": 8,
    "max_position_embeddings": 8,
    "hidden_dropout_prob": 0.0,
    "attention_probs_dropout_prob": 0.0,
}
COMMON = "--batch-size 8 --epochs 1 --validate-every 0 --warmup-steps 2 --disp-batches 1"
BERT = (
    "train_bert.py",
    "--bert-config",
    json.dumps(SHAPE),
    *f"--dataset synthetic --sequence-length 8 {COMMON}".split(),
)
OWN = ("train_resnet.py", *f"--model examples/own.py:net --dataset examples/own.py:spirals {COMMON}".split())
USER_SCRIPT = "user_script.py"
LORA_SCRIPT = "lora_script.py"
PARQUET_SCRIPT = "parquet_script.py"
PARQUET_FLAGS = (
    "--model parquet_script.py:net --dataset imagefolder --data images --placement 1x2 --preduce --batch-size 4 "
    "--epochs 1 --validate-every 0 --no-plots --checkpoint mid_epoch --resume"
)
PRESET_SCRIPT = "preset_script.py"
HELD_AFTER = 6  # batches, as in that script
PRESET_FILE = "small_preset.yml"
PRESET_FLAGS = (
    "--data images --checkpoint mid_epoch --resume --model preset_script.py:net "
    "--image-size 72 --learning-rate 0.1 --warmup-epochs 1 --workers 0 --disp-batches 2 --no-plots "
    "--metrics metrics.jsonl"
)
# Name -> (workers, further flags). Under zb-h1, an update has four batches, and each batch four micro-batches.
PRESET_JOBS = {
    "stopped_preset": (
        4,
        "--pipeline pipedream --preduce --placement 2x2 --partition 1,1 --global-batch 8 --batch-size 2 --epochs 2",
    ),
    "stopped_zb_h1": (
        2,
        "--pipeline zb-h1 --placement 2x1 --partition 1,1 --epochs 4",
    ),
    "stopped_powersgd": (
        2,
        "--pipeline dp --sync powersgd --compressor low-rank:2 --placement 1x2 --global-batch 8 --batch-size 4 "
        "--epochs 2",
    ),
    "stopped_default": (2, "--placement 2x1 --partition 1,1 --batch-size 4 --epochs 2"),
    "stopped_pipedream": (2, "--pipeline pipedream --placement 2x1 --partition 1,1 --batch-size 4 --epochs 2"),
}
WITHOUT_PRESET = ("stopped_default", "stopped_pipedream")
TALLY_SCRIPT = "tally_script.py"
TALLY_VARIABLES = {"HETURUN_ARGS": "--placement 1x2", "HETURUN_PRETEND_HOSTS": "2"}
TALLY_REPLAN_FLAGS = "--placement 1x2 --checkpoint mid_epoch --resume --snapshot-every 1s"
TALLY_COMPUTED_FLAGS = "--placement 1x2 --snapshot-every 1s"  # only the script knows its directory, and that it resumes
TALLY_FLAGS = {
    "predict": "--placement 2x1",
    "batch_norm": "--placement 2x1",
    "overlap": "--placement 1x2 --preduce",
    "preduce": "--placement 1x2 --preduce",
    "hetpipe": "--placement 2x2 --pipeline hetpipe",
    "hetpipe_predict": "--placement 2x2 --pipeline hetpipe --predict-weights",
    "replan": TALLY_REPLAN_FLAGS,
    "replan_key": TALLY_REPLAN_FLAGS,
    "replan_preduce": f"{TALLY_REPLAN_FLAGS} --preduce",
    "replan_preduce_key": f"{TALLY_REPLAN_FLAGS} --preduce",
    "replan_computed": TALLY_COMPUTED_FLAGS,
    "replan_computed_key": TALLY_COMPUTED_FLAGS,
    "replan_trainer": TALLY_COMPUTED_FLAGS,
    "pretrained": "--placement 1x2",
    "replan_pretrained": TALLY_COMPUTED_FLAGS,
}
SGD = "--optimizer sgd --learning-rate 0.05 --momentum 0.9"
TWO_STAGES, TWO_REPLICAS = "--placement local_2x1 --partition 1,2", "--placement local_1x2 --pipeline gpipe"
OUTPUTS = "--out out --metrics metrics.jsonl"
SHARDS = "tests/releases/7ddd3acf/wiki/shards"  # the stored command finds them from the root of any checkout
PREPARE_WIKI = "prepare-wiki --train-vocab 32 --seq-length 8 --max-predictions 2 --shards 2 --test-shards 1"
WIKI = (
    "train_bert.py",
    "--bert-config",
    json.dumps(SHAPE),
    *f"--data {SHARDS} --vocab {SHARDS}/vocab.txt --sequence-length 8 {COMMON}".split(),
)


@dataclass(frozen=True)
class Run:
    """A training on two workers. `outputs`: options that make it write more; `repeatable`: its result is kept."""

    options: str
    outputs: str = ""
    repeatable: bool = True
    script: tuple[str, ...] = BERT


TRAININGS = {
    "caf1492": {
        "sgd": Run(f"{TWO_STAGES} --pipeline gpipe {SGD}", OUTPUTS),
        "adamw": Run(f"{TWO_STAGES} --pipeline pipedream --learning-rate 0.01"),
        "preduce": Run(f"{TWO_REPLICAS} {SGD} --preduce", OUTPUTS, repeatable=False),
        "local_sgd": Run(f"{TWO_REPLICAS} {SGD} --local-sgd --local-steps 2 --outer slowmo"),
    },
    "1cac1df": {
        "sgd": Run(f"{TWO_STAGES} --pipeline gpipe {SGD}", f"{OUTPUTS} --trace trace"),
        "adamw": Run(f"{TWO_STAGES} --pipeline pipedream --learning-rate 0.01"),
        "preduce": Run(f"{TWO_REPLICAS} {SGD} --preduce", f"{OUTPUTS} --trace trace", repeatable=False),
        "local_sgd": Run(f"{TWO_REPLICAS} {SGD} --local-sgd --local-steps 2 --outer slowmo"),
        "hetpipe": Run(f"--placement local_1x2 --pipeline hetpipe {SGD}", repeatable=False),
        "choco": Run(f"{TWO_REPLICAS} {SGD} --sync parallel_choco --compressor sign"),
        # Momentum and rate are left to that release's defaults, which a resumed run keeps.
        "ef_sign_sgd": Run(f"{TWO_REPLICAS} --sync ef_sign_sgd", script=OWN),
        "own_model": Run("--placement local_2x1 --partition 2,3 --pipeline 1f1b", script=OWN),
    },
    "3f12d12": {
        "sgd": Run(f"{TWO_STAGES} --pipeline gpipe {SGD}", OUTPUTS),
        **{
            kind: Run("--placement local_2x1", script=(USER_SCRIPT, kind)) for kind in ("fit", "loop", "stream", "lora")
        },
    },
    "7a7ab9a0": {"lora": Run("--placement local_2x1", script=(USER_SCRIPT, "lora"))},
    "7ddd3acf": {"wiki": Run(f"{TWO_STAGES} --pipeline gpipe {SGD}", f"{OUTPUTS} --trace trace", script=WIKI)},
    "4f0b6f8c": {},
    "3738643f": {},
    "b7731d82": {},
    "adca23ca": {},
    "be493c85": {},
    "da5cbc89": {},
    "e078bc71": {},
    "e8e54f0a": {},
    "bf364c9d": {},
}
LORA_RUNS = dict.fromkeys(("7a7ab9a0", "7ddd3acf"), ("trainer_with_dropout", "stopped_fit", "stopped_trainer"))
LORA_RUNS["4f0b6f8c"] = ("stopped_fit",)
LORA_RUNS["adca23ca"] = ("stopped_fit", "stopped_trainer")
OTHER_STOPPED_RUNS = {
    "4f0b6f8c": ("parquet",),
    "3738643f": ("stopped_preset",),
    "b7731d82": ("stopped_zb_h1", "stopped_powersgd"),
    "adca23ca": ("tally_stream", "tally_trainer", "tally_int8", "half_compare"),
    "be493c85": ("tally_predict", "tally_overlap", "tally_replan"),
    "da5cbc89": (
        "tally_preduce",
        "tally_hetpipe",
        "tally_replan",
        "tally_replan_key",
        "tally_replan_preduce",
        "tally_replan_preduce_key",
        "half_compare_preduce",
    ),
    "e078bc71": (
        "tally_preduce",
        "tally_hetpipe_predict",
        "tally_replan",
        "tally_replan_key",
        "tally_replan_computed",
        "tally_replan_computed_key",
    ),
    "e8e54f0a": (*WITHOUT_PRESET, "tally_batch_norm", "tally_replan_computed", "tally_replan_trainer"),
    "bf364c9d": ("tally_pretrained", "tally_replan_pretrained"),
}
STOPPED_FLAGS = {
    "7a7ab9a0": "--replan --key-file job.key",
    "7ddd3acf": "--replan --relay --key-file job.key",
    "4f0b6f8c": "--invite job.key --public-address 127.0.0.1",
    "adca23ca": "--replan --relay --key-file job.key",
}
LORA_FLAGS = "--placement 2x1 --microbatches 2"
PROFILED = ("python3", *BERT, "--placement", "local_2x1", "--pipeline", "gpipe")
COMPARED = "python3 train_resnet.py --placement 1x2 --emulate 1,2 --batch-size 8"
COMPARED_TO_A_TARGET = (
    "compare -w 2 --launcher threads --run allreduce --run preduce --target acc=40% --warmup 2 --out compared -- "
    "python3 train_resnet.py --placement 1x2 --model examples/own.py:net --dataset examples/own.py:spirals "
    "--batch-size 32 --learning-rate 0.05 --epochs 2"
)
HALF_COMPARED = (
    "compare -w 2 --launcher local --env GREETING=hello --run allreduce --run local_sgd --target acc=40% --warmup 2 "
    "--out compared -- python3 train_resnet.py --placement 1x2 --model examples/own.py:net "
    "--dataset examples/own.py:spirals --batch-size 32 --learning-rate 0.05 --epochs 8 --no-plots"
)
HALF_COMPARISONS = {
    "half_compare": HALF_COMPARED,
    "half_compare_preduce": HALF_COMPARED.replace("--run local_sgd", "--run preduce"),
}
# Name -> (the one file that is kept, the words behind `heturun` that write it).
OTHERS = {
    "caf1492": {"profile": ("profile.json", ["-w", "2", *PROFILED, "--max-steps", "1", "--profile", "profile.json"])},
    "1cac1df": {
        "profile": ("profile.json", ["profile", "-w", "2", "--out", "profile.json", "--", *PROFILED]),
        "compare": (
            "compared/results.json",
            f"compare -w 2 --launcher threads --run allreduce --run preduce --rounds 1 --warmup 2 --steps 6 "
            f"--out compared -- {COMPARED}".split(),
        ),
    },
    "3f12d12": {"profile": ("profile.json", ["profile", "-w", "2", "--out", "profile.json", "--", *PROFILED])},
    "7a7ab9a0": {"profile": ("profile.json", ["profile", "-w", "2", "--out", "profile.json", "--", *PROFILED])},
    "7ddd3acf": {"compare": ("compared/results.json", COMPARED_TO_A_TARGET.split())},
    "4f0b6f8c": {"compare": ("compared/results.json", COMPARED_TO_A_TARGET.split())},
    "3738643f": {"compare": ("compared/results.json", COMPARED_TO_A_TARGET.split())},
    "b7731d82": {"compare": ("compared/results.json", COMPARED_TO_A_TARGET.split())},
    "adca23ca": {},
    "be493c85": {"compare": ("compared/results.json", COMPARED_TO_A_TARGET.split())},
    "da5cbc89": {"compare": ("compared/results.json", COMPARED_TO_A_TARGET.split())},
    "e078bc71": {"compare": ("compared/results.json", COMPARED_TO_A_TARGET.split())},
    "e8e54f0a": {},
    "bf364c9d": {},
}
KEPT = ("checkpoint", "result.safetensors", "metrics.jsonl", "out/summary.json", "out/trace.json", "trace")


def preset_command(name: str, python: str = "python3") -> list[str]:
    """Return the words behind `heturun` that start or continue one of `PRESET_JOBS`."""
    workers, flags = PRESET_JOBS[name]
    preset = PRESET_FILE if name == "stopped_zb_h1" else "resnet50-imagenet"
    recipe = "--dataset imagefolder" if name in WITHOUT_PRESET else f"--preset {preset}"
    script = f"{PRESET_SCRIPT} {recipe} {PRESET_FLAGS} {flags}"
    return ["-w", str(workers), "--launcher", "local", python, *script.split()]


def tally_command(kind: str, python: str = "python3", port: int = 0) -> list[str]:
    """Return the words behind `heturun` that start or continue a job of tally_script.py.

    A job with a key file listens at `port`.
    """
    options = ["-w", "4" if kind.startswith("hetpipe") else "2", "--launcher", "local"]
    if kind.startswith("replan"):
        options.append("--replan")
    if kind.endswith("_key"):
        options += ["--listen", str(port), "--key-file", "job.key"]
    return [*options, python, TALLY_SCRIPT, kind]


def tally_variables(kind: str) -> dict[str, str]:
    """Return the environment of a job of tally_script.py."""
    return {"HETURUN_ARGS": TALLY_FLAGS[kind]} if kind in TALLY_FLAGS else TALLY_VARIABLES


def unused_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as unused:
        return int(unused.getsockname()[1])


def switch_off(launcher: subprocess.Popen[bytes]) -> None:
    """Kill a launcher and its descendants at once, so that none of them can save."""
    processes = [psutil.Process(launcher.pid), *psutil.Process(launcher.pid).children(recursive=True)]
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)
    launcher.wait()


def check_out(release: str, folder: Path) -> None:
    """Write the files of a release into a new folder."""
    folder.mkdir()
    archive = subprocess.run(["git", "archive", release], cwd=HERE.parents[1], check=True, stdout=subprocess.PIPE)
    subprocess.run(["tar", "-x"], cwd=folder, input=archive.stdout, check=True)
    for name in (USER_SCRIPT, LORA_SCRIPT, PARQUET_SCRIPT, PRESET_SCRIPT, PRESET_FILE, TALLY_SCRIPT):
        shutil.copy(HERE / name, folder)


def make_environment(checkout: Path, folder: Path) -> Path:
    """Make a virtual environment with the release's dependencies only, and return its Python."""
    subprocess.run([sys.executable, "-m", "venv", folder], check=True)
    python = folder / "bin" / "python"
    subprocess.run([python, "-m", "pip", "install", checkout], check=True)
    subprocess.run([python, "-m", "pip", "uninstall", "--yes", "heturun"], check=True)
    return python


class Release:
    """A checkout, and the environment in which it runs."""

    def __init__(self, checkout: Path, python: Path) -> None:
        self.checkout, self.python = checkout, python
        found = subprocess.run([python, "-I", "-c", "import pipeline"], capture_output=True, check=False)
        if found.returncode == 0:
            sys.exit(f"{python} has heturun installed; give an environment with only its dependencies")

    def start(self, *words: str, **variables: str) -> subprocess.Popen[bytes]:
        environment = {name: value for name, value in os.environ.items() if name != "VIRTUAL_ENV"} | {
            "PATH": f"{self.python.parent}{os.pathsep}{os.environ['PATH']}",
            "PYTHONPATH": str(self.checkout),
            "OMP_NUM_THREADS": "1",
        }
        return subprocess.Popen([self.python, "-m", "heturun", *words], cwd=self.checkout, env=environment | variables)

    def heturun(self, *words: str, **variables: str) -> None:
        if status := self.start(*words, **variables).wait():
            sys.exit(f"heturun {' '.join(words)} exited with status {status}")

    def stop_when(self, is_time: Callable[[], bool], *words: str, **variables: str) -> None:
        """Start heturun, and send it SIGTERM once `is_time`. Until then, the scripts find a file `hold`."""
        hold = self.checkout / "hold"
        hold.touch()
        launcher = self.start(*words, **variables)
        while launcher.poll() is None and not is_time():
            time.sleep(0.01)
        launcher.terminate()
        time.sleep(1)  # for the request to reach the workers
        hold.unlink()
        if launcher.wait() != 128 + signal.SIGTERM:
            sys.exit(f"heturun {' '.join(words)} exited with status {launcher.returncode}")

    def save_trainer(self, kind: str, target: Path) -> None:
        """Run a Trainer to its end, and keep its first checkpoint, its adapter and its log."""
        self.heturun("-w", "2", "--launcher", "local", "python3", LORA_SCRIPT, kind, HETURUN_ARGS=LORA_FLAGS)
        shutil.move(self.checkout / f"out/checkpoint-{STOP}", target)
        shutil.move(self.checkout / "out/checkpoint-12/trainer_state.json", target)
        shutil.move(self.checkout / "tuned/adapter_model.safetensors", target / "result.safetensors")
        (target / f"checkpoint-{STOP}/README.md").unlink(missing_ok=True)  # peft's empty model card
        shutil.rmtree(self.checkout / "out")

    def stop_job(self, kind: str, flags: str, target: Path) -> None:
        """Stop a job with --replan by SIGTERM to its launcher, and keep its key and its host's state."""
        steps = self.checkout / "steps.txt"
        steps.write_text("")
        words = f"-w 2 {flags} --listen {unused_port()} python3 {LORA_SCRIPT} {kind}"
        with tempfile.TemporaryDirectory() as temporary:
            variables = {"TMPDIR": temporary, "XDG_STATE_HOME": temporary, "HETURUN_ARGS": LORA_FLAGS}
            self.stop_when(lambda: str(STOP) in steps.read_text().split(), *words.split(), **variables)
            (stored_job,) = Path(temporary).rglob("job.json")
            needless = shutil.ignore_patterns("key-file", "*.lock")  # a link into the checkout, and empty files
            shutil.copytree(stored_job.parent, target / "tmp" / stored_job.parent.name, ignore=needless)
        for file in self.checkout.glob("job.key*"):
            shutil.move(file, target)
        shutil.rmtree(self.checkout / "out", ignore_errors=True)

    def prepare_wiki(self, target: Path) -> None:
        """Make shards of twelve articles of random words, and keep a copy."""
        draw = random.Random(0)
        words = ["a", "bad", "bed", "cab", "dad", "ace"]
        articles = []
        for number in range(12):
            sentences = [" ".join(draw.choices(words, k=2)).capitalize() + "." for _ in range(4)]
            articles.append(f" = Article {number} = \n\n{' '.join(sentences)}\n")
        (self.checkout / "wiki.txt").write_text("\n".join(articles), encoding="utf-8")
        self.heturun(*PREPARE_WIKI.split(), "--input", "wiki.txt", "--output", SHARDS)
        shutil.copytree(self.checkout / SHARDS, target / "shards")

    def train_on_parquet(self, target: Path) -> None:
        """Train an epoch in two runs, and keep the checkpoint between them and the batches of each."""
        write = "import pathlib, parquet_script; parquet_script.write_images(pathlib.Path('images'))"
        subprocess.run([self.python, "-c", write], cwd=self.checkout, check=True)
        start = ["-w", "2", "--launcher", "local", "python3", PARQUET_SCRIPT, *PARQUET_FLAGS.split()]
        self.heturun(*start, "--max-steps", str(STOP))
        shutil.move(self.checkout / "trained.txt", target / "before.txt")
        shutil.copytree(self.checkout / "mid_epoch", target / "mid_epoch")
        for lock in target.glob("mid_epoch/.*"):
            lock.unlink()
        self.heturun(*start)
        shutil.move(self.checkout / "trained.txt", target / "after.txt")
        shutil.move(self.checkout / "images", target)

    def stop_preset(self, name: str, target: Path) -> None:
        """Stop a preset's job in mid-epoch by SIGTERM to its launcher, keep what it has written, and resume it."""
        write = "import pathlib, preset_script; preset_script.write_images(pathlib.Path('images'))"
        subprocess.run([self.python, "-c", write], cwd=self.checkout, check=True)
        trained = self.checkout / "trained.txt"
        trained.write_text("")
        start = preset_command(name)
        self.stop_when(lambda: len(trained.read_text().splitlines()) >= HELD_AFTER, *start)
        shutil.move(trained, target / "before.txt")
        shutil.copy(self.checkout / "metrics.jsonl", target / "stopped.jsonl")
        shutil.copytree(self.checkout / "mid_epoch", target / "mid_epoch")
        for lock in target.glob("mid_epoch/.*"):
            lock.unlink()
        self.heturun("export", "mid_epoch", "stopped.safetensors")
        shutil.move(self.checkout / "stopped.safetensors", target)
        self.heturun(*start)
        shutil.move(self.checkout / "metrics.jsonl", target / "finished.jsonl")
        if name == "stopped_preset":  # whose result depends on timing
            shutil.move(self.checkout / "images", target)
        else:
            self.heturun("export", "mid_epoch", str(target / "finished.safetensors"))
        shutil.rmtree(self.checkout / "mid_epoch")

    def stop_tally(self, kind: str, target: Path) -> None:
        """Stop a job of tally_script.py, keep its checkpoint, and resume it for the weights at its end."""
        held = self.checkout / "held"
        self.stop_when(held.exists, *tally_command(kind), **tally_variables(kind))
        held.unlink()
        shutil.copytree(self.checkout / "mid_epoch", target / "mid_epoch", ignore=shutil.ignore_patterns(".*lock*"))
        self.heturun(*tally_command(kind), **tally_variables(kind))
        shutil.move(self.checkout / "finished.safetensors", target)
        shutil.rmtree(self.checkout / "mid_epoch")

    def kill_replanned_tally(self, kind: str, target: Path) -> None:
        """Kill a job that has taken snapshots, keep what it has left, and resume it."""
        hold = self.checkout / "hold"
        held = self.checkout / "held"
        hold.touch()
        command = tally_command(kind, port=unused_port())
        with tempfile.TemporaryDirectory() as temporary:
            variables = {"TMPDIR": temporary, **tally_variables(kind)}
            launcher = self.start(*command, **variables)
            while launcher.poll() is None and not held.exists():
                time.sleep(0.01)
            time.sleep(2)  # for the last snapshot and its records to be written
            switch_off(launcher)
            hold.unlink()
            held.unlink()
            (stored_job,) = Path(temporary).rglob("job.json")
            needless = shutil.ignore_patterns("key-file", "*lock*")  # a link into the checkout, and empty files
            shutil.copytree(stored_job.parent, target / "state", ignore=needless)
            shutil.copytree(self.checkout / "mid_epoch", target / "mid_epoch", ignore=needless)
            for file in self.checkout.glob("job.key*"):
                shutil.copy(file, target)
            self.heturun(*command, **variables)
        shutil.move(self.checkout / "finished.safetensors", target)
        shutil.rmtree(self.checkout / "mid_epoch")
        for file in self.checkout.glob("job.key*"):
            file.unlink()

    def stop_comparison(self, command: str, target: Path) -> None:
        """Stop a comparison once its second trial has validated, and keep what it needs to continue."""
        metrics = self.checkout / "compared/trials/002/metrics.jsonl"
        self.stop_when(lambda: metrics.exists() and '"validation"' in metrics.read_text(), *command.split())
        report = shutil.ignore_patterns(
            ".*lock*", "*.png", "*.pdf", "*.html", "*.csv", "*.md", "tensorboard", "trace.json", "summary.txt"
        )
        shutil.copytree(self.checkout / "compared", target / "compared", ignore=report)
        shutil.rmtree(self.checkout / "compared")

    def train(self, run: Run, target: Path) -> None:
        command = [*run.script, *run.options.split()]
        start = ["-w", "2", "--launcher", "local", "python3", *command]
        outputs = (run.outputs or "--out unused").split()
        self.heturun(*start, *outputs, "--max-steps", str(STOP), "--checkpoint", "checkpoint")
        if run.repeatable:
            resumed = f"--max-steps {END} --resume checkpoint --export result.safetensors --out unused"
            self.heturun(*start, *resumed.split())
        (target / "command.json").write_text(json.dumps(command) + "\n", encoding="utf-8")
        for name in KEPT:
            if (self.checkout / name).exists():
                (target / name).parent.mkdir(exist_ok=True)
                shutil.move(self.checkout / name, target / name)
        for lock in target.glob("checkpoint/.*"):  # it names the host and the process
            lock.unlink()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("release", choices=TRAININGS)
    parser.add_argument("--python", type=Path, help="of an environment with the dependencies and without heturun")
    parser.add_argument("--only", nargs="+", metavar="NAME", help="the runs to make (default: all)")
    arguments = parser.parse_args()
    trainings = TRAININGS[arguments.release]
    others = OTHERS[arguments.release]
    lora_runs = LORA_RUNS.get(arguments.release, ())
    names = [*trainings, *others, *lora_runs, *OTHER_STOPPED_RUNS.get(arguments.release, ())]
    if unknown := set(arguments.only or ()) - set(names):
        parser.error(f"--only {' '.join(sorted(unknown))}: choose from {', '.join(names)}")
    with tempfile.TemporaryDirectory() as scratch:
        checkout = Path(scratch, "release")
        check_out(arguments.release, checkout)
        python = arguments.python or make_environment(checkout, Path(scratch, "environment"))
        release = Release(checkout, python.absolute())
        for name in arguments.only or names:
            target = HERE / arguments.release / name
            shutil.rmtree(target, ignore_errors=True)
            target.mkdir(parents=True)
            if name == "wiki":
                release.prepare_wiki(target)
            if name in trainings:
                release.train(trainings[name], target)
            elif name == "parquet":
                release.train_on_parquet(target)
            elif name in HALF_COMPARISONS:
                release.stop_comparison(HALF_COMPARISONS[name], target)
            elif name.startswith("tally_replan"):
                release.kill_replanned_tally(name.removeprefix("tally_"), target)
            elif name.startswith("tally_"):
                release.stop_tally(name.removeprefix("tally_"), target)
            elif name in PRESET_JOBS:
                release.stop_preset(name, target)
            elif name.startswith("stopped_"):
                release.stop_job(name.removeprefix("stopped_"), STOPPED_FLAGS[arguments.release], target)
            elif name in lora_runs:
                release.save_trainer(name, target)
            else:
                file, words = others[name]
                release.heturun(*words)
                shutil.move(checkout / file, target)
                shutil.rmtree(checkout / "compared", ignore_errors=True)


if __name__ == "__main__":
    main()
