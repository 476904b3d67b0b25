"""`train_bert.py` from shards to an export: its head, its masks, its order, its tokenizer and its final weights."""

import json
import shutil
import sys
from pathlib import Path

import pytest
import torch
import transformers as hf
from safetensors.torch import load_file

import train_bert
from pipeline import datasets
from pipeline.datasets.nlp.bert_masks import with_dynamic_masks, with_marked_positions
from pipeline.datasets.nlp.bert_samples import SampleConfig, special_tokens
from pipeline.datasets.nlp.bert_shards import IGNORE
from pipeline.datasets.nlp.prepare_wiki import Job, prepare
from pipeline.datasets.nlp.wordpiece import load_vocabulary
from pipeline.export.from_checkpoint import export_checkpoint
from pipeline.loading.loader import read_batch
from pipeline.models.criterion import INPUT_TOKENS, BertPretraining
from pipeline.models.layered import build_whole, full_state
from pipeline.zoo import make_model
from tests.helpers.blocks import named_parameters
from tests.unit.datasets.test_prepare_wiki import QUIET, random_text

SIZES = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 8, "vocab_size": 120}
NO_DROPOUT = {"hidden_dropout_prob": 0, "attention_probs_dropout_prob": 0}
TINY = json.dumps(SIZES | NO_DROPOUT | {"max_position_embeddings": 64}, separators=(",", ":"))
COMMON = f"--bert-config {TINY} --sequence-length 32 --batch-size 4 --validate-every 0 --warmup-steps 0 --placement 1x1"
SENTENCE = "The cat saw Many birds."


@pytest.fixture(scope="module")
def shards(tmp_path_factory):
    directory = tmp_path_factory.mktemp("bert")
    (directory / "wiki.txt").write_text(random_text(8))
    recipe = SampleConfig(sequence_length=32, max_predictions=5, short_seq_prob=0.5)
    job = Job(recipe=recipe, shards=3, test_shards=1, dup_factor=1, lowercase=False)
    prepare([directory / "wiki.txt"], directory / "shards", job, train_vocab=120, console=QUIET)
    return directory / "shards"


@pytest.fixture(scope="module")
def split(shards):
    return datasets.load("wiki", kind="tokens", data_dir=shards).train


@pytest.fixture
def run(shards, tmp_path, monkeypatch, capsys):
    """Run the script beside `shards` and beside `bare`, which has no vocabulary; return what it prints."""
    monkeypatch.chdir(tmp_path)
    shutil.copytree(shards, "shards")
    shutil.copytree(shards, "bare", ignore=shutil.ignore_patterns("*.txt", "*.json"))

    def run_script(flags):
        monkeypatch.setattr(sys, "argv", ["train_bert.py", *COMMON.split(), "--max-steps", "2", *flags.split()])
        train_bert.main()
        return "".join(capsys.readouterr())

    return run_script


def read(split, epoch=0):
    keys = [(epoch, index) for index in range(split.size)]
    return read_batch(split.inputs, keys), read_batch(split.targets, keys)


def token_ids(directory):
    return hf.AutoTokenizer.from_pretrained(directory)(SENTENCE)["input_ids"]


@pytest.mark.parametrize("name", ["wiki", "synthetic"])
def test_a_head_on_the_masked_positions_has_the_loss_and_gradients_of_transformers(split, name):
    if name == "synthetic":
        split = datasets.load(name, kind="tokens", samples=20, vocab_size=120, sequence_length=32).train
    model = make_model("bert-base", config=TINY, seq_length=32, predictions=split.max_predictions)
    whole = build_whole(model, 0)
    inputs, targets = read(with_marked_positions(split))
    outputs = whole(*inputs)
    criterion = BertPretraining()
    loss, sums = criterion(outputs, targets, criterion.count(targets))
    loss.backward()
    assert outputs[0].shape[1] == {"wiki": 5, "synthetic": 17}[name]
    assert sums[INPUT_TOKENS] == 32 * split.size

    reference = hf.BertForPreTraining(hf.BertConfig(**json.loads(TINY)))
    reference.load_state_dict(full_state(model, whole.links))
    (ids, segments, attended), (labels, not_next) = read(split)
    labels = labels.masked_fill(labels == IGNORE, -100)
    expected = reference(ids, attended, segments, labels=labels, next_sentence_label=not_next).loss
    expected.backward()
    torch.testing.assert_close(loss, expected)
    for key, parameter in named_parameters(model, whole.links):
        torch.testing.assert_close(parameter.grad, reference.get_parameter(key).grad, msg=key)


def test_the_script_trains_alike_with_that_head_and_gives_a_loss_plugin_all_scores(run):
    Path("mine.py").write_text(
        "from torch.nn.functional import cross_entropy\n"
        "def loss(model, batch):\n"
        "    (scores, sentence), (labels, not_next) = model(*batch[0]), batch[1]\n"
        "    assert scores.shape[1] == 32 and batch[0][2].max() == 1\n"
        "    return cross_entropy(scores.mT, labels, ignore_index=-1) + cross_entropy(sentence, not_next)\n"
    )
    flags = "--data shards --optimizer sgd --learning-rate 0.5"
    run(flags)
    run(f"{flags} --loss mine.py:loss")
    torch.testing.assert_close(load_file("out/model/model.safetensors"), load_file("out/model-2/model.safetensors"))


def test_dynamic_masks_hide_as_many_other_words_of_the_same_text(shards, split):
    special = special_tokens(load_vocabulary(shards).ids)
    dynamic = with_dynamic_masks(split, special, seed=1)
    (stored_ids, _, attended), (stored_labels, _) = read(split)
    words = torch.where(stored_labels == IGNORE, stored_ids, stored_labels)
    torch.testing.assert_close(read(dynamic), read(split))
    masks = {(stored_labels != IGNORE).numpy().tobytes()}
    shown = []
    for epoch in range(1, 21):
        (ids, _, _), (labels, _) = read(dynamic, epoch)
        is_masked = labels != IGNORE
        assert torch.equal(torch.where(is_masked, labels, ids), words)
        assert torch.equal(is_masked.sum(1), (stored_labels != IGNORE).sum(1))
        assert attended[is_masked].all() and not {special.cls, special.sep} & set(labels.flatten().tolist())
        masks.add(is_masked.numpy().tobytes())
        shown.append(torch.stack([ids == special.mask, ids == words])[:, is_masked])
    assert len(masks) == 21
    assert torch.cat(shown, 1).float().mean(1).tolist() == pytest.approx([0.8, 0.1], abs=0.02)
    assert torch.equal(with_dynamic_masks(split, special, seed=1).targets[20, 3][0], labels[3])
    assert not torch.equal(read(with_dynamic_masks(split, special, seed=2), 20)[1][0], labels)


def test_dynamic_masking_changes_later_epochs_but_not_the_validation(run):
    def losses(flags):
        frozen = "--optimizer sgd --learning-rate 1e-30 --batch-size 32 --epochs 2 --max-steps 99 --validate-every 1"
        lines = run(f"--data shards {frozen} {flags}").splitlines()
        return [line.split()[3] for line in lines if " TRAIN " in line or " EVAL " in line]

    same = [static == dynamic for static, dynamic in zip(losses(""), losses("--dynamic-masking"), strict=True)]
    assert same == [True, True, False, True]


@pytest.mark.parametrize("shuffle", ["", "--shuffle rows"])
def test_a_resumed_run_keeps_its_order(run, shuffle):
    run(f"--data shards {shuffle} --max-steps 4")
    run(f"--data shards {shuffle} --checkpoint saved")
    assert "data differ" not in run("--data shards --max-steps 4 --resume saved")
    run(f"--data shards --shuffle {'shards' if shuffle else 'rows'} --max-steps 4")
    whole, resumed, other = (Path(f"out/model{n}/model.safetensors").read_bytes() for n in ("", "-2", "-3"))
    assert whole == resumed != other


def test_the_tokenizer_travels_through_checkpoints_and_initial_weights_into_every_export(run):
    assert "exported out/model/model.safetensors, with its tokenizer" in run("--data shards")
    run("--data bare --vocab shards/vocab.txt --checkpoint saved")
    run("--data bare --max-steps 3 --checkpoint saved --resume --export resumed/model.safetensors")
    run("--data bare --init saved --export from_checkpoint/model.safetensors")
    run("--data bare --init out/model --export from_export/model.safetensors")
    export_checkpoint(Path("saved"), Path("directory"))
    export_checkpoint(Path("saved"), Path("file/model.safetensors"))
    for directory in ("out/model", "resumed", "from_checkpoint", "from_export", "directory", "file"):
        assert token_ids(directory) == token_ids("shards"), directory
    assert hf.AutoTokenizer.from_pretrained("file").decode(token_ids("file")[1:-2]) == "The cat saw Many birds"
    assert hf.AutoModelForMaskedLM.from_pretrained("file").config.vocab_size == 120


def test_an_export_without_a_tokenizer_says_so_and_spares_anothers_files(run):
    assert "without a tokenizer" in run("--data bare --checkpoint saved --export model.safetensors")
    assert "without a tokenizer" in export_checkpoint(Path("saved"), Path("directory"))
    assert "without a tokenizer" in export_checkpoint(Path("saved"), Path("file/model.safetensors"))
    Path("vocab.txt").write_text("mine")
    assert "without a tokenizer, since vocab.txt belongs to a different tokenizer" in run(
        "--data shards --export w.safetensors"
    )
    assert Path("vocab.txt").read_text() == "mine"


@pytest.mark.parametrize(("name", "other"), [("model", '{"mine": 1}'), ("second", '{"model_type": "gpt2"}')])
def test_an_export_beside_another_config_keeps_both_configs(run, name, other):
    Path("config.json").write_text(other)
    assert f"{name}.config.json" in run(f"--data shards --export {name}.safetensors")
    assert Path("config.json").read_text() == other
    config = hf.BertConfig.from_json_file(f"{name}.config.json")
    hf.BertForPreTraining(config).load_state_dict(load_file(f"{name}.safetensors"))


def test_an_export_does_not_advise_the_vocab_that_a_script_was_given_and_ignored(run, monkeypatch):
    monkeypatch.setattr("pipeline.api.bert_task.find_vocabulary", lambda _: None)  # as in the script of 0.3.0
    printed = run("--data bare --vocab shards/vocab.txt --export model.safetensors")
    (line,) = [line for line in printed.splitlines() if "without a tokenizer" in line]
    assert "copy the data set's vocab.txt" in line and "--vocab" not in line


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--data shards --vocab other.txt", "differs from the vocabulary stored with the shards"),
        ("--data bare --validate-every 1 --eval-steps 1", "--test-shards 1"),
        ("--data bare --dynamic-masking", "needs the vocabulary that the shards were made with"),
        ("--data bare --dynamic-masking --vocab other.txt", "the samples begin with token 2"),
    ],
)
def test_a_wrong_vocabulary_or_missing_input_is_refused(run, capsys, flags, message):
    Path("bare/wikicorpus_en_test_0.hdf5").unlink()
    Path("other.txt").write_text("word\n" + "\n".join(list(load_vocabulary(Path("shards")).ids)[:50]))
    with pytest.raises(SystemExit, match="2"):
        run(flags)
    assert message in capsys.readouterr().err


def config_with(**changes):
    Path("config.json").write_text(json.dumps(json.loads(TINY) | changes))
    return "--bert-config config.json"


def test_unknown_keys_of_a_config_get_one_warning_and_change_no_weight(run):
    assert "unknown keys" not in run(f"--data shards {config_with(use_cache=True, pruned_heads=None)}")
    printed = run(f"--data shards {config_with(mlm_probability=0.15, hiden_act='relu')}")
    assert printed.count("unknown keys") == 1
    assert "'mlm_probability', 'hiden_act' (did you mean hidden_act?)" in printed
    assert Path("out/model/model.safetensors").read_bytes() == Path("out/model-2/model.safetensors").read_bytes()


def test_one_segment_type_is_refused_for_pairs_of_segments(run, capsys):
    with pytest.raises(SystemExit, match="2"):
        run(f"--data shards {config_with(type_vocab_size=1)}")
    assert 'set "type_vocab_size" to 2' in capsys.readouterr().err


def test_weights_of_another_vocabulary_are_refused_unless_it_is_only_shorter_or_the_run_resumes(run, capsys):
    run("--data shards --export first/model.safetensors")
    tokens = Path("shards/vocab.txt").read_text().splitlines()
    Path("shards/vocab.txt").write_text("\n".join([*tokens, "zebra"]))
    flags = f"--data shards --init first --init-partial {config_with(vocab_size=121)} --resume"
    assert "new embeddings for 1 tokens" in run(f"{flags} --checkpoint saved")

    Path("first/vocab.txt").write_text("\n".join([*tokens[:50], *tokens[51:]]))
    assert "resumed from" in run(f"{flags} --checkpoint saved --max-steps 3")
    with pytest.raises(SystemExit, match="2"):
        run(f"{flags} --checkpoint new")
    assert f"its token 50 is {tokens[51]!r}, not {tokens[50]!r}" in capsys.readouterr().err


def test_a_preset_refuses_to_start_on_an_incomplete_set_of_shards(run, capsys):
    Path("mine.yml").write_text("learning-rate: 0.01")
    Path("shards/wikicorpus_en_training_1.hdf5").unlink()
    gap = "has 2 files named like wikicorpus_en_training_0.hdf5, but should have 3"
    with pytest.raises(SystemExit, match="2"):
        run("--data shards --preset mine.yml --checkpoint saved --resume")
    assert gap in capsys.readouterr().err
    assert gap in run("--data shards --learning-rate 0.01 --checkpoint saved")
    assert "resumed from" in run("--data shards --preset mine.yml --checkpoint saved --resume --max-steps 3")


@pytest.mark.parametrize("flags", ["--data bare --validate-every 1", "--data shards --validate-every 0"])
def test_what_a_preset_says_of_validation_gives_way_in_a_run_without_any(run, capsys, flags):
    Path("bare/wikicorpus_en_test_0.hdf5").unlink()
    Path("best.yml").write_text("load-best-model-at-end: true\nearly-stopping-patience: 2\nearly-stopping-threshold: 1")
    printed = run(f"--preset best.yml {flags} --checkpoint saved")
    assert "dropped --early-stopping-patience: this run does not validate" in printed
    assert Path("saved/step-00000002").is_dir()
    with pytest.raises(SystemExit, match="2"):
        run(f"--preset best.yml {flags} --early-stopping-patience 2")
    assert "--early-stopping-patience needs " in capsys.readouterr().err


def test_the_bert_preset_trains_without_a_test_shard_unless_eval_steps_is_typed(run, capsys, monkeypatch):
    Path("bare/wikicorpus_en_test_0.hdf5").unlink()
    monkeypatch.setattr(f"{__name__}.COMMON", COMMON.replace("--validate-every 0", ""))
    flags = "--preset bert-wikipedia --data bare --device cpu --global-batch 4"
    assert "preset bert-wikipedia: dropped --eval-steps" in run(f"{flags} --checkpoint saved")
    assert Path("saved/step-00000002").is_dir()
    with pytest.raises(SystemExit, match="2"):
        run(f"{flags} --eval-steps 2000")
    assert "--eval-steps needs a validation set" in capsys.readouterr().err


def test_measurements_and_runs_that_save_elsewhere_put_no_weights_into_out(run, monkeypatch):
    run("--dataset synthetic")
    run("--data shards --checkpoint saved")
    run("--data shards --resume saved")
    monkeypatch.setenv("HETURUN_TRIAL", "1")
    run("--data shards")
    assert not list(Path().glob("out/model*"))


def test_the_schedule_spans_the_steps_if_they_set_the_length(run):
    def rates(flags):
        printed = run(f"--data shards --max-steps 4 --lr-schedule linear --disp-batches 1 --metrics m.jsonl {flags}")
        assert "the run has 4 steps" in printed
        events = map(json.loads, Path("m.jsonl").read_text().splitlines())
        return [event["lr"] / 1e-4 for event in events if event["event"] == "window"]

    assert rates("--steps-set-length") == pytest.approx([1, 0.75, 0.5, 0.25])
    assert rates("") == pytest.approx([1] * 4, abs=0.01)
