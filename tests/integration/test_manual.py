"""The commands and Python snippets of the README and the getting-started pages run as they are printed.

HETURUN_ARGS shortens the jobs. `test_cluster_commands.py` runs the README's cluster commands.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.conftest import ROOT, thorough
from tests.helpers.heturun_jobs import clean_environment
from tests.helpers.netns import two_hosts

pytestmark = [pytest.mark.timeout(1800), pytest.mark.forkable(transformers=True)]
QUICKSTART = "docs/getting-started/quickstart.md"


def blocks(page: str, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```$", (ROOT / page).read_text(), re.MULTILINE | re.DOTALL)


def commands(page: str) -> list[str]:
    text = (ROOT / page).read_text().replace("\\\n", " ")
    return re.findall(r"^    ((?:heturun|python3) .*)$", text, re.MULTILINE)


def run(command: str, directory: Path, enter=lambda argv: argv, options: str = "--max-steps 4") -> str:
    path = f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}"
    env = clean_environment(PATH=path, HETURUN_ARGS=options, HETURUN_TIMEOUT="240", OMP_NUM_THREADS="1")
    done = subprocess.run(
        enter(["sh", "-c", command]), cwd=directory, env=env, capture_output=True, text=True, timeout=400
    )
    assert done.returncode == 0, f"{command}\n{done.stdout[-3000:]}{done.stderr[-3000:]}"
    return done.stdout


def test_the_readme_script_trains_and_exports(tmp_path):
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import AutoModelForCausalLM, GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerFast

    base = GPT2LMHeadModel(GPT2Config(vocab_size=8, n_positions=16, n_embd=8, n_layer=2, n_head=2))
    vocabulary = {word: index for index, word in enumerate(["?", "your", "own", "texts", "the", "same", "length", "."])}
    words = Tokenizer(models.WordLevel(vocabulary, unk_token="?"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    # The model's name is also a valid path, so nothing is downloaded. Like distilgpt2, it has no pad token.
    directory = tmp_path / "distilbert/distilgpt2"
    base.save_pretrained(directory)
    PreTrainedTokenizerFast(tokenizer_object=words, eos_token=".").save_pretrained(directory)
    (script,) = [block for block in blocks("README.md", "python") if "heturun.fit" in block]
    (tmp_path / "my.py").write_text(script)
    shown = re.findall(r"`((?:heturun [^`]*)?python3 my\.py[^`]*)`", (ROOT / "README.md").read_text())
    assert len(shown) == 2
    for command in shown:
        run(command, tmp_path)
        tuned = AutoModelForCausalLM.from_pretrained(tmp_path / "tuned")
        assert 0 < (tuned.lm_head.weight - base.lm_head.weight).abs().max() < 1e-2
        (tmp_path / "tuned/model.safetensors").unlink()


@thorough
def test_the_quickstart_and_the_readme_layout_run_after_init(tmp_path, monkeypatch):
    monkeypatch.delenv("HETURUN_NO_PLOTS")
    (init,) = [each for each in commands("docs/getting-started/installation.md") if each.startswith("heturun")]
    run(init, tmp_path)
    project = tmp_path / init.split()[-1]
    shown = [command for command in commands(QUICKSTART) if "train_resnet.py" in command]
    shown += [command for command in commands("README.md") if "--dataset digits" in command]
    assert len(shown) >= 5
    for command in shown:
        assert ("--dry-run" in command) != bool(re.search("TRAIN|eval_loss", run(command, project)))
    assert (project / "out/timeline.png").exists() and any((project / "checkpoints/digits").glob("step-*"))


@thorough
@pytest.mark.parametrize("hosts", [1, 2])
def test_the_tutorial_runs(tmp_path, hosts):
    """The quickstart's second half: a script of one's own, on one host and on two."""
    files = blocks(QUICKSTART, "python") + blocks(QUICKSTART, "yaml")
    for name, text in zip(("digits.py", "layouts.py", "cluster.yml"), files, strict=True):
        (tmp_path / name).write_text(text)
    own = [command for command in commands(QUICKSTART) if "train_resnet.py" not in command]
    shown = [command for command in own if ("cluster.yml" in command) == (hosts == 2)]
    if hosts == 1:
        outputs = [run(command, tmp_path) for command in shown]
    else:
        with two_hosts() as net:
            with Path("/etc/netns", net.namespace("w0"), "ssh/ssh_config").open("a") as config:
                print(f"  IdentityFile {net.key}", file=config)
            outputs = [run(command, tmp_path, lambda argv: net.command("w0", argv)) for command in shown]
    trained = [
        output for command, output in zip(shown, outputs, strict=True) if not re.search("doctor|dry-run", command)
    ]
    assert len(trained) >= 3 and all("validation loss: " in output for output in trained)
    assert (tmp_path / "digits-vit/model.safetensors").exists()
