"""The built package works without the checkout: wheel, sdist, git URL and editable install.

Nothing is downloaded. Each installation is a new virtual environment that sees the dependencies of the running one.
"""

import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import sysconfig
import time
import venv
import zipfile
from importlib.metadata import Distribution
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from transformers import LlamaForCausalLM

from heturun.commands.init import FIRST_RUN
from pipeline.cluster import version_check
from pipeline.core.options.hetero_presets import PROFILES
from pipeline.core.project_files import TEMPLATES, project_files
from tests.conftest import ROOT, search, shared_data, thorough
from tests.helpers.base_dependencies import link_base_dependencies
from tests.helpers.heturun_jobs import clean_environment
from tests.helpers.ports import free_port
from tests.helpers.training_check import NO_GPUS, ON_CPUS, verdicts
from tests.integration.test_ddp_option_jobs import DDP_SCRIPT
from tests.integration.test_file_examples import save_tiny

pytestmark = pytest.mark.xdist_group("installed_package")

OFFLINE = ("--no-deps", "--no-build-isolation", "--no-index", "--no-cache-dir", "--disable-pip-version-check", "-q")
SMALL = "--model resnet20 --image-size 8 --batch-size 8"


def run(*command: str | Path, cwd: Path, first_on_path: Path | None = None) -> str:
    """Run a command with nothing of the checkout on its Python path, and return its output."""
    env = {name: value for name, value in os.environ.items() if name != "PYTHONPATH" and not name.startswith("GIT_")}
    env["PATH"] = os.pathsep.join(map(str, filter(None, (first_on_path, Path(sys.executable).parent, env["PATH"]))))
    done = subprocess.run(list(map(str, command)), cwd=cwd, env=env, capture_output=True, text=True, timeout=800)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    return done.stdout


class Installation:
    """A new virtual environment into which pip installs `requirement`, if there is one."""

    def __init__(self, directory: Path, *requirement: str | Path) -> None:
        venv.create(directory, symlinks=True)
        self.bin = directory / "bin"
        (self.site_packages,) = directory.glob("lib/python*/site-packages")
        # Python does not read the .pth files of a directory added like this, so an editable heturun stays hidden.
        (self.site_packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
        if requirement:
            run(
                self.bin / "python3",
                "-m",
                "pip",
                "install",
                "--ignore-installed",
                *OFFLINE,
                *requirement,
                cwd=directory,
            )

    def run(self, command: str, cwd: Path) -> str:
        program, *arguments = shlex.split(command)
        return run(self.bin / program, *arguments, cwd=cwd, first_on_path=self.bin)


def build_wheel(source: str | Path, directory: Path) -> Path:
    run(sys.executable, "-m", "pip", "wheel", *OFFLINE, "--wheel-dir", directory, source, cwd=directory)
    (wheel,) = directory.glob("*.whl")
    return wheel


def wheel_contents(wheel: Path) -> dict[str, bytes]:
    with zipfile.ZipFile(wheel) as archive:
        return {name: archive.read(name) for name in archive.namelist() if ".dist-info/" not in name}


def assert_project_files_in(directory: Path) -> None:
    assert project_files(directory) == project_files(ROOT)
    assert all((directory / path).read_bytes() == (ROOT / path).read_bytes() for path in project_files(ROOT))


@pytest.fixture(scope="module")
def checkout(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A git repository with the working tree's sources and without a .gitignore."""
    directory = tmp_path_factory.mktemp("checkout")
    for name in ("heturun", "pipeline", "config", "datasets", "examples"):
        shutil.copytree(ROOT / name, directory / name, ignore=shutil.ignore_patterns("__pycache__"))
    for path in (*ROOT.glob("*.py"), ROOT / "pyproject.toml", ROOT / "MANIFEST.in", ROOT / "README.md"):
        shutil.copy(path, directory)
    run("git", "init", "-q", cwd=directory)
    run("git", "add", ".", cwd=directory)
    author = ("-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false")
    run("git", *author, "commit", "-qm", "Sources", cwd=directory)
    return directory


@pytest.fixture(scope="module")
def wheel(checkout: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_wheel(checkout, tmp_path_factory.mktemp("wheel"))


@pytest.fixture(scope="module")
def installed(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Installation:
    return Installation(tmp_path_factory.mktemp("venv"), wheel)


@pytest.fixture(scope="module")
def base(installed: Installation, tmp_path_factory: pytest.TempPathFactory) -> Installation:
    """An installation that cannot import the extras or the tests' dependencies, which may hide a fault."""
    bare = Installation(tmp_path_factory.mktemp("base"))
    shutil.copytree(installed.site_packages, bare.site_packages, dirs_exist_ok=True)
    (bare.site_packages / "dependencies.pth").unlink()
    (metadata,) = bare.site_packages.glob("*.dist-info")
    link_base_dependencies(Distribution.at(metadata), bare.site_packages)
    assert not {"dill", "accelerate", "pytest"} & set(os.listdir(bare.site_packages))
    return bare


@pytest.fixture
def without_gpus(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in NO_GPUS.items():
        monkeypatch.setenv(name, value)


@pytest.fixture
def project(installed: Installation, tmp_path: Path) -> Path:
    installed.run("heturun init", tmp_path)
    return tmp_path


def test_the_wheel_has_the_packages_and_the_project_files_and_nothing_else(wheel: Path, checkout: Path) -> None:
    modules = {str(path.relative_to(ROOT)) for top in ("heturun", "pipeline") for path in (ROOT / top).rglob("*.py")}
    templates = {f"{TEMPLATES}/{path}" for path in project_files(ROOT)}
    data = {"heturun/py.typed", "pipeline/py.typed", "pipeline/planning/sample_efficiency.csv"}
    assert set(wheel_contents(wheel)) == modules | templates | data
    assert run("git", "status", "--porcelain", cwd=checkout) == "", "the build left files in the checkout"


@thorough
def test_an_sdist_builds_the_same_wheel(wheel: Path, checkout: Path, tmp_path: Path) -> None:
    run("git", "clone", "-q", checkout, "clone", cwd=tmp_path)
    build = f"from setuptools import build_meta; build_meta.build_sdist({str(tmp_path)!r})"
    run(sys.executable, "-c", build, cwd=tmp_path / "clone")
    (sdist,) = tmp_path.glob("*.tar.gz")
    assert wheel_contents(build_wheel(sdist, tmp_path)) == wheel_contents(wheel)


@thorough
def test_a_git_url_builds_the_same_wheel(wheel: Path, checkout: Path, tmp_path: Path) -> None:
    assert wheel_contents(build_wheel(f"git+{checkout.as_uri()}", tmp_path)) == wheel_contents(wheel)


@thorough
def test_init_works_from_an_editable_install(checkout: Path, tmp_path: Path) -> None:
    run("git", "clone", "-q", checkout, "clone", cwd=tmp_path)
    Installation(tmp_path / "venv", "-e", tmp_path / "clone").run("heturun init project", tmp_path)
    assert_project_files_in(tmp_path / "project")
    assert not (tmp_path / "clone" / TEMPLATES).exists()


def test_a_wheel_and_its_checkout_count_as_the_same_version(installed: Installation) -> None:
    assert version_check.version_string(installed.site_packages) == version_check.version_string(ROOT)


def test_presets_work_in_an_empty_directory(installed: Installation, tmp_path: Path) -> None:
    code = (
        "import pipeline; from pipeline.hetero.load import read_profile; "
        f"[read_profile(name) for name in {list(PROFILES)}]; print(pipeline.__file__)"
    )
    assert Path(installed.run(f'python3 -c "{code}"', tmp_path).strip()).is_relative_to(installed.site_packages)


@thorough
def test_the_command_that_init_suggests_trains(installed: Installation, project: Path) -> None:
    assert_project_files_in(project)
    output = installed.run(f"{FIRST_RUN} {SMALL} --max-steps 3 --validate-every 0", project)
    assert re.search(r"TRAIN loss \d+\.\d+", output) and "2 stages" in output


def test_the_main_job_needs_only_the_base_dependencies(base: Installation, tmp_path: Path) -> None:
    shutil.copy(ROOT / "train_resnet.py", tmp_path)
    script = f"python3 train_resnet.py --dataset digits {SMALL} --placement 2x2 --max-steps 2 --workers 1"
    flags = "--pipeline pipedream --preduce --overlap-sync --checkpoint ck --resume --export weights.safetensors"
    output = base.run(f"python3 -m heturun -w 4 {script} {flags}", tmp_path)
    assert "2 stages x 2 pipelines" in output and (tmp_path / "ck/step-00000002").is_dir()
    assert all(tensor.isfinite().all() for tensor in load_file(tmp_path / "weights.safetensors").values())


LEAVES_FILES_OPEN = """
import os, heturun, torch
class Net(torch.nn.Linear):
    def forward(self, x): return super().forward(x).tanh()
class Report:
    def __del__(self, write=os.write): write(1, b"finalised")
report = Report()
report.itself = report
before = open("before.txt", "w")
result = heturun.fit(Net(8, 3), (torch.randn(16, 8), torch.arange(16) % 3), batch_size=8, epochs=1, checkpoint="ck")
after = open("after.txt", "w")
for file in (before, after):
    file.write(f"{result.steps} steps")
"""


def test_fit_needs_only_the_base_dependencies_and_python_exits_as_usual(base: Installation, tmp_path: Path) -> None:
    (tmp_path / "my.py").write_text(LEAVES_FILES_OPEN)
    assert "finalised" in base.run("python3 -m heturun -w 1 --launcher local python3 my.py", tmp_path)
    assert (tmp_path / "before.txt").read_text() == (tmp_path / "after.txt").read_text() == "2 steps"


@thorough
def test_prepare_wiki_writes_shards(installed: Installation, tmp_path: Path) -> None:
    article = "The cat sat on the mat. The dog ran to the park. A bird sang in the tree.\n\n"
    (tmp_path / "wiki.txt").write_text(article * 8)
    options = "--input wiki.txt --output shards --train-vocab 200 --shards 2 --processes 2"
    assert "in 2 shards in shards" in installed.run(f"heturun prepare-wiki {options}", tmp_path)
    assert len(list((tmp_path / "shards").glob("*.hdf5"))) == 2


@thorough
def test_profile_simulate_and_plan_work_after_init(installed: Installation, project: Path) -> None:
    train = f"python3 train_resnet.py --dataset synthetic {SMALL}"
    installed.run(f"heturun profile --out p.json -- {train}", project)
    speeds = [
        json.loads(installed.run(f"heturun simulate --json --profile p.json -- {train} {options}", project))
        for options in ("--placement local_2x2", "--placement local_2x2 --hetero one_slow")
    ]
    assert speeds[0]["samples_per_s"] > speeds[1]["samples_per_s"] > 0
    assert "--placement out/plan.py:plan_1" in installed.run(f"heturun plan -w 2 --profile p.json -- {train}", project)


@thorough
def test_compare_works_after_init(installed: Installation, project: Path) -> None:
    variants = "--run allreduce --run preduce --hetero one_slow --warmup 2 --steps 5 --out page"
    train = "python3 train_resnet.py --placement 1x2 --pipeline dp --batch-size 8"
    train += " --model examples/paced.py:perceptron --dataset examples/paced.py:digits"
    installed.run(f"heturun compare -w 2 --launcher threads {variants} -- {train}", project)
    page = (project / "page" / "index.html").read_text()
    assert "preduce" in page
    assert "the devices are CPUs that sleep in place of GPUs" in page


@thorough
def test_the_two_host_dry_run_and_bert_work_after_init(installed: Installation, project: Path) -> None:
    dry_run = f"heturun -c config/w0_w1.yml --dry-run python3 train_resnet.py --dataset synthetic {SMALL}"
    assert installed.run(dry_run, project).count(" worker ") == 16
    config = json.dumps({"num_hidden_layers": 1, "hidden_size": 8, "num_attention_heads": 2, "intermediate_size": 8})
    options = "--dataset synthetic --placement 1x1 --batch-size 2 --epochs 1 --max-steps 2 --validate-every 0"
    assert "TRAIN loss" in installed.run(f"python3 train_bert.py --bert-config '{config}' {options}", project)


@thorough
def test_the_main_job_trains_resnet_50_on_imagenets_photographs(installed, tmp_path):
    installed.run("heturun init", tmp_path)
    command = "heturun -c config/local.yml python3 train_resnet.py --preset resnet50-imagenet --device cpu"
    command += " --global-batch 4"
    short = f"--data {shared_data('imagenet')} --batch-size 2 --max-steps 2 --validate-every 0 --partition 8,10"
    output = installed.run(f"{command} --pipeline pipedream --preduce {short} --export weights.safetensors", tmp_path)
    assert "2 stages x 2 pipelines; schedule pipedream" in output and "preset resnet50-imagenet sets" in output
    weights = load_file(tmp_path / "weights.safetensors")
    assert weights["layer4.2.conv3.weight"].shape == (2048, 512, 1, 1)
    assert weights["bn1.running_mean"].any() and all(tensor.isfinite().all() for tensor in weights.values())


@thorough
def test_a_ddp_script_trains_with_the_hook(installed, tmp_path):
    (tmp_path / "ddp.py").write_text(DDP_SCRIPT)
    assert installed.run("heturun -w 2 --ddp python3 ddp.py", tmp_path).count("trained as") == 2


OWN_LOOP = """
import sys, torch
from safetensors.torch import save_file
torch.manual_seed(0)
model = torch.nn.Sequential(*(torch.nn.Linear(8, 8) for _ in range(4)))
optimizer = torch.optim.AdamW(model.parameters(), 0.1)
for inputs in torch.randn(3, 4, 8):
    model(inputs).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
save_file(model.state_dict(), sys.argv[1])
"""


@thorough
def test_an_unchanged_loop_gives_its_stock_weights(installed, tmp_path):
    (tmp_path / "loop.py").write_text(OWN_LOOP)
    installed.run("python3 loop.py stock.safetensors", tmp_path)
    output = installed.run("heturun -w 2 --split python3 loop.py split.safetensors", tmp_path)
    assert "--split: Sequential" in output
    torch.testing.assert_close(load_file(tmp_path / "split.safetensors"), load_file(tmp_path / "stock.safetensors"))


USER_SCRIPT = """
import sys, torch, heturun
from transformers import GPT2Config, GPT2LMHeadModel, TrainingArguments
torch.manual_seed(0)
model = GPT2LMHeadModel(GPT2Config(vocab_size=8, n_positions=8, n_embd=8, n_layer=2, n_head=2))
rows = [{"input_ids": row, "labels": row} for row in torch.randint(8, (32, 6))]
"""


@thorough
def test_fit_trainer_and_export_work_outside_the_checkout(installed: Installation, tmp_path: Path) -> None:
    fit = 'heturun.fit(model, rows, checkpoint="saved").export("fitted")'
    arguments = 'TrainingArguments("trained", max_steps=2, report_to=[])'
    trainer = (
        f"trainer = heturun.Trainer(model, {arguments}, train_dataset=rows); trainer.train(); trainer.save_model()"
    )
    for name, code in (("with_fit.py", fit), ("with_trainer.py", trainer)):
        (tmp_path / name).write_text(USER_SCRIPT + code)
        installed.run(f"heturun -w 2 python3 {name} --placement 2x1", tmp_path)
    installed.run("heturun export saved exported", tmp_path)
    fitted, exported, trained = (
        load_file(tmp_path / each / "model.safetensors") for each in ("fitted", "exported", "trained")
    )
    torch.testing.assert_close(exported, fitted, rtol=0, atol=0)
    assert trained.keys() == fitted.keys()


STOCK_SCRIPT = """
import sys, torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments
torch.manual_seed(0)
config = LlamaConfig(vocab_size=8, hidden_size=8, intermediate_size=8, num_hidden_layers=2, num_attention_heads=2)
rows = [{"input_ids": row, "labels": row} for row in torch.randint(8, (32, 6))]
arguments = TrainingArguments(sys.argv[1], max_steps=3, optim="sgd", learning_rate=0.1, use_cpu=True, report_to=[])
trainer = Trainer(LlamaForCausalLM(config), arguments, train_dataset=rows)
trainer.train()
trainer.save_model()
"""


@thorough
def test_an_unchanged_trainer_script_gives_its_stock_weights(installed: Installation, tmp_path: Path) -> None:
    (tmp_path / "sft.py").write_text(STOCK_SCRIPT)
    installed.run("python3 sft.py stock", tmp_path)
    installed.run("heturun -w 2 --trainer python3 sft.py split --placement 2x1", tmp_path)
    assert (tmp_path / "split/checkpoint-3/heturun").is_dir()
    expected = load_file(tmp_path / "stock/model.safetensors")
    torch.testing.assert_close(load_file(tmp_path / "split/model.safetensors"), expected, rtol=0, atol=1e-6)


@search  # it repeats all of `doctor --train`
@pytest.mark.usefixtures("without_gpus")
def test_the_notebook_installs_checks_and_fine_tunes(
    checkout: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PIP_CONFIG_FILE", os.devnull)  # a machine's constraints may exclude what is installed
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_NO_CACHE_DIR", "1")
    monkeypatch.setenv("PIP_NO_BUILD_ISOLATION", "0")  # pip reads this as the value of build isolation
    monkeypatch.setenv("HF_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    save_tiny(LlamaForCausalLM)
    cells = json.loads((ROOT / "examples/two_gpus.ipynb").read_text())["cells"]
    settings, *steps = ("".join(cell["source"]) for cell in cells if cell["cell_type"] == "code")
    edits = [f"REPOSITORY = {checkout.as_uri()!r}", "MODEL = 'tiny'"]
    (tmp_path / "cells.py").write_text("\n".join([settings, *edits, *steps]))

    machine = Installation(tmp_path / "venv")
    # The trl command must run in the environment that has heturun.
    _, _, script = Path(sys.executable).with_name("trl").read_text().partition("\n")
    (machine.bin / "trl").write_text(f"#!{machine.bin / 'python3'}\n{script}")
    (machine.bin / "trl").chmod(0o755)
    output = machine.run("python3 cells.py", tmp_path)

    assert [path.name.partition("-")[0] for path in machine.site_packages.glob("*.dist-info")] == ["heturun"]
    assert verdicts(output) == ON_CPUS, output
    adapter = load_file(tmp_path / "tuned-chat/adapter_model.safetensors")
    assert {bool(weight.any()) for name, weight in adapter.items() if "lora_B" in name} == {True}


@thorough
@pytest.mark.parametrize("way", ["direct", "relayed"])
def test_a_host_joins_with_the_commands_of_the_guides(installed: Installation, tmp_path: Path, way: str) -> None:
    (tmp_path / "my.py").write_text(USER_SCRIPT + "heturun.fit(model, rows, epochs=100_000)")
    port = str(free_port())
    guide = {"direct": "spot-instances.md", "relayed": "open-networks.md"}[way]
    page = (ROOT / "docs/guides" / guide).read_text()
    shown = re.findall(r"^(heturun .*job\.(?:key|invite) .*?)(?:--trainer )?(-- )?python3 ", page, re.MULTILINE)
    commands = [f"{options}{dashes}python3 my.py" for options, dashes in shown[:2]]
    assert ("--invite" in commands[0]) == (way == "relayed")
    env = clean_environment(PATH=f"{installed.bin}:{os.environ['PATH']}", TMPDIR=str(tmp_path), OMP_NUM_THREADS="1")
    env.pop("PYTHONPATH", None)
    with contextlib.ExitStack() as running:
        for command, awaited in zip(commands, ("hosts can join with", "joined the job"), strict=True):
            command = command.replace("--invite", "--listen 7000 --invite")  # a free port, in place of the default
            argv = re.sub("w0:7000|203.0.113.5:41022", "127.0.0.1:7000", command).replace("7000", port).split()
            with (log := tmp_path / f"{argv[1]}.log").open("w") as output:
                process = subprocess.Popen(argv, cwd=tmp_path, env=env, stdout=output, stderr=output)
            running.callback(process.wait, 120)
            running.callback(process.send_signal, signal.SIGINT)
            deadline = time.monotonic() + 400  # a host starts beside the job that trains
            while awaited not in log.read_text():
                assert process.poll() is None and time.monotonic() < deadline, log.read_text()
                time.sleep(0.2)
