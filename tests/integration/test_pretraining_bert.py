"""The manual's path from Wikipedia to a classifier, and Google's BERT on our shards against transformers."""

import json
import shlex
import shutil
import subprocess
import sys

import h5py
import pytest
import torch
import transformers as hf
from safetensors.torch import load_file

from pipeline.datasets.nlp.bert_samples import SampleConfig
from pipeline.datasets.nlp.prepare_wiki import Job, prepare
from pipeline.datasets.nlp.sentence_splitter import articles
from pipeline.export.from_checkpoint import export_checkpoint
from tests.conftest import ROOT, search, shared_data, thorough
from tests.helpers.heturun_jobs import HETURUN, clean_environment
from tests.project.test_docs import code_lines
from tests.unit.core.test_hf_hub import BERT, fetch_or_skip
from tests.unit.datasets.test_prepare_wiki import QUIET, random_text
from tests.unit.datasets.test_text_sources import as_parquet

TINY = '{"hidden_size":16,"num_hidden_layers":2,"num_attention_heads":2,"intermediate_size":16}'
SHORTENED = {  # a word of a command -> what is added to it
    "prepare-wiki": ["--processes", "1", "--dup-factor", "1"],
    "train_bert.py": [
        "--bert-config",
        TINY,
        *shlex.split("--device cpu --batch-size 1 --global-batch 4 --max-steps 2 --warmup-steps 0 --eval-steps 1"),
    ],
    "examples/finetune_classifier.py": ["--epochs", "1"],
}


def run(command, directory, last_flags=""):
    program, *words = shlex.split(command)
    more = []
    if "--evaluate" not in words:
        more += [flag for word in words for flag in SHORTENED.get(word, ())]
    more += last_flags.split()
    start = HETURUN if program == "heturun" else (sys.executable,)
    words = [sys.executable if word == "python3" else word for word in words]
    job = subprocess.run(
        [*start, *words, *more], cwd=directory, env=clean_environment(), capture_output=True, text=True, timeout=600
    )
    assert job.returncode == 0, job.stdout + job.stderr
    return job.stdout + job.stderr


@pytest.fixture
def directory(tmp_path):
    shutil.copy(ROOT / "train_bert.py", tmp_path)
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    return tmp_path


@thorough
@pytest.mark.forkable(transformers=True)
def test_the_manuals_commands_lead_from_parquet_to_a_classifier(directory):
    data = directory / "wikipedia" / "20231101.en"
    data.mkdir(parents=True)
    texts = [random_text(6, seed).replace("\n\n", "\n") for seed in range(40)]  # long enough for rows of 512 tokens
    records = [{"title": "Town", "text": text} for text in texts]
    (data / "train-00000-of-00001.parquet").write_bytes(as_parquet(records))
    download, *commands = code_lines((ROOT / "docs/guides/pretraining-bert.md").read_text()).splitlines()
    assert download.startswith("hf download")
    printed = [run(command, directory) for command in commands]

    assert [text.count(": eval_loss ") for text in printed[2:4]] == [2, 2]
    assert "initial weights from phase-1" in printed[3] and "warning" not in "".join(printed[:5])
    tokens = hf.AutoTokenizer.from_pretrained(directory / "tuned-classifier").tokenize("The old bird left.")
    assert tokens == ["the", "old", "bird", "left", "."]
    name = "bert.embeddings.word_embeddings.weight"
    pretrained, tuned = (
        load_file(directory / path / "model.safetensors")[name] for path in ("bert", "tuned-classifier")
    )
    torch.testing.assert_close(tuned[-1], pretrained[-1], rtol=0.01, atol=0)  # of a token that no text has


@search  # a download of 440 MB
@pytest.mark.forkable(transformers=True)
def test_googles_bert_on_two_stages_has_the_masked_word_loss_that_transformers_computes(directory):
    weights = fetch_or_skip(BERT, ["config.json", "vocab.txt", "model*.safetensors*"])
    with shared_data("wiki/wiki.test.raw").open(encoding="utf-8") as file:
        (directory / "wiki.txt").write_text("\n\n".join("\n".join(article[:2]) for article in articles(file)))
    run(f"heturun prepare-wiki --input wiki.txt --output shards --vocab {BERT} --shards 3 --test-shards 1", directory)
    flags = f"--data shards --init {BERT} --evaluate --placement 2x1 --batch-size 8 --metrics metrics.jsonl"
    assert "warning" not in run(f"heturun -w 2 python3 train_bert.py {flags}", directory)
    (ours,) = events(directory / "metrics.jsonl", "validation")

    with h5py.File(directory / "shards/wikicorpus_en_test_0.hdf5") as file:
        shard = {key: torch.from_numpy(values[:]).long() for key, values in file.items()}
    labels = torch.full_like(shard["input_ids"], -100).scatter(1, shard["masked_lm_positions"], shard["masked_lm_ids"])
    labels[:, 0] = -100
    with torch.no_grad():
        model = hf.BertForMaskedLM.from_pretrained(weights)
        theirs = float(model(shard["input_ids"], shard["input_mask"], shard["segment_ids"], labels=labels).loss)
    assert ours["lm"] == pytest.approx(theirs, rel=1e-4)
    assert theirs < 3 and ours["ns_acc"] > 0.85  # untrained: 10.4 and 0.5


@pytest.fixture
def shards(directory):
    (directory / "wiki.txt").write_text(random_text(8))
    job = Job(recipe=SampleConfig(), shards=3, test_shards=1, dup_factor=1)
    written = prepare([directory / "wiki.txt"], directory / "DIR", job, train_vocab=100, console=QUIET)
    return sum(shard.rows for shard in written[:3])


def events(path, kind):
    return [event for event in map(json.loads, path.read_text().splitlines()) if event["event"] == kind]


@pytest.mark.forkable(transformers=True)
def test_the_readmes_bert_command_trains_validates_and_saves_by_steps(directory, shards):
    (command,) = (line for line in code_lines((ROOT / "README.md").read_text()).splitlines() if "train_bert" in line)
    command = command.replace("-c config/w0_w1.yml", "-w 4") + " --placement 2x2"
    printed = run(command, directory, "--max-steps 12 --eval-steps 5 --disp-batches 1 --metrics metrics.jsonl")
    assert "the run has 12 steps" in printed and "warning" not in printed
    metrics = directory / "metrics.jsonl"
    assert [event["update"] for event in events(metrics, "validation")] == [5, 10, 12]
    assert shards - 1 <= events(metrics, "train")[0]["samples"] <= shards
    for window in events(metrics, "window"):
        peak = 5e-4 * (4 / 4096) ** 0.5  # the preset's rate, scaled to the global batch
        assert window["lr"] == pytest.approx(peak * (13 - window["update"]) / 12)
    assert export_checkpoint(directory / "bert", directory / "model") == f"exported step 12 to {directory}/model"


@thorough
@pytest.mark.forkable(transformers=True)
def test_two_stages_draw_the_same_dynamic_masks_and_keep_their_weights_unasked(directory, shards):
    flags = "--data DIR --dynamic-masking --microbatches 4 --optimizer sgd --learning-rate 0.1"
    launches = {"model": (1, "auto"), "model-2": (2, "auto"), "model-3": (2, "threads")}
    for name, (stages, launcher) in launches.items():
        command = f"heturun -w {stages} --launcher {launcher} python3 train_bert.py {flags} --placement {stages}x1"
        printed = run(command, directory, "--batch-size 8 --global-batch 8 --epochs 3 --max-steps 99 --eval-steps 99")
        assert f"exported out/{name}/model.safetensors, with its tokenizer" in printed
    one, two, threads = (load_file(directory / "out" / name / "model.safetensors") for name in launches)
    torch.testing.assert_close(two, one)
    torch.testing.assert_close(threads, one)
