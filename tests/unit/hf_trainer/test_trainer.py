"""`heturun.Trainer` in one process: its losses against the stock class, and what it refuses."""

import copy
import inspect
import io
import json
import re
import runpy
import sys
from functools import partial
from pathlib import Path

import pytest
import torch
import transformers
from safetensors.torch import load_file
from torch.testing import assert_close

import heturun
from pipeline.core.attempt import VARIABLE, Attempt
from pipeline.errors import UserError
from pipeline.hf_trainer import checks
from tests.helpers.log_capture import logged_lines
from tests.helpers.scripts.trainer_scripts import GradientSums, bert, llama, sequences, text, tokenizer

pytest.importorskip("accelerate")


@pytest.fixture(autouse=True)
def in_three_microbatches(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HETURUN_ARGS", "--microbatches 3")


def make(kind, *, model=None, rows=None, arguments=(), **more):
    transformers.set_seed(0)
    values = {"per_device_train_batch_size": 6, "max_steps": 4, "optim": "sgd", "learning_rate": 0.1, "use_cpu": True}
    values |= {"gradient_accumulation_steps": 2, "logging_steps": 1, "save_strategy": "no", "disable_tqdm": True}
    labelled = [{"input_ids": ids, "labels": [each % 3 for each in ids]} for ids in sequences(27, 0)]
    return kind(
        model=model() if model else bert(transformers.BertForTokenClassification, num_labels=3),
        args=transformers.TrainingArguments("out", **values | dict(arguments)),
        train_dataset=labelled if rows is None else rows,
        data_collator=transformers.DataCollatorForTokenClassification(tokenizer()),
        **more,
    )


def trained(trainer, **options):
    trainer.train(**options)
    losses = [each["loss"] for each in trainer.state.log_history if "loss" in each]
    return trainer.model.state_dict(), torch.tensor(losses)


def with_loss(base, function):
    class Own(base):
        def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
            labels = inputs.pop("labels")
            return function(self, model(**inputs).logits, labels)

    return Own


def per_sample(trainer, logits, labels):
    losses = torch.nn.functional.cross_entropy(logits.transpose(1, 2), labels, reduction="none")
    return (losses.sum(1) / (labels != -100).sum(1)).mean()


def across_samples(trainer, logits, labels):
    return torch.logsumexp(logits[:, 0, 0], 0)


def summed(outputs, labels, num_items_in_batch):
    total = torch.nn.functional.cross_entropy(outputs.logits.transpose(1, 2), labels, reduction="sum")
    return total / num_items_in_batch


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return ({"input_ids": ids, "labels": ids} for ids in sequences(15, 0))


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"compute_loss_func": summed},
        {"rows": [{"input_ids": [4, 5], "labels": [1, 2] if n % 6 > 3 else [-100] * 2} for n in range(24)]}
        | {"model": llama, "arguments": {"train_sampling_strategy": "sequential"}},
    ],
    ids=["a mean over labels", "a sum over items", "micro-batches without labels"],
)
def test_microbatches_give_the_stock_result(options):
    assert_close(trained(make(heturun.Trainer, **options)), trained(make(transformers.Trainer, **options)))


@pytest.mark.parametrize("accumulation", [3, 2])
def test_a_stream_gives_the_stock_result_also_if_it_ends_within_an_update(accumulation):
    arguments = {"accelerator_config": {"dispatch_batches": False}, "gradient_accumulation_steps": accumulation}
    stock = make(transformers.Trainer, model=llama, rows=Stream(), arguments=arguments)
    expected = trained(stock)
    actual = trained(make(heturun.Trainer, model=llama, rows=Stream(), arguments=arguments))
    assert_close(actual, expected)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_a_custom_loss_gets_float32_outputs_outside_autocast_in_every_call(dtype):
    seen = set()

    def noting(trainer, logits, labels):
        seen.add((logits.dtype, torch.is_autocast_enabled("cpu")))
        return per_label(trainer, logits, labels)

    def model():
        return bert(transformers.BertForTokenClassification, num_labels=3).to(dtype)

    trainer = make(with_loss(heturun.Trainer, noting), model=model, arguments={"bf16": True, "max_steps": 1})
    in_training = []
    trainer.model.classifier.register_forward_hook(lambda _, __, logits: in_training.append(logits.dtype))
    trainer.train()
    assert seen == {(torch.float32, False)}
    assert in_training[-1] is torch.bfloat16


def test_a_mean_over_samples_is_recognised():
    found, expected = (trained(make(with_loss(base, per_sample))) for base in (heturun.Trainer, transformers.Trainer))
    assert_close(found, expected)


def test_a_loss_that_is_no_mean_is_not_split_and_start_up_says_so(monkeypatch):
    monkeypatch.delenv("HETURUN_ARGS")
    kinds = (with_loss(base, across_samples) for base in (heturun.Trainer, transformers.Trainer))
    assert_close(*(trained(make(kind)) for kind in kinds))
    monkeypatch.setenv("HETURUN_ARGS", "--microbatches 3")
    with logged_lines() as lines:
        make(with_loss(heturun.Trainer, across_samples)).train()
    assert sum("is not a mean over its labels or samples" in line for line in lines) == 1


def per_label(trainer, logits, labels):
    return torch.nn.functional.cross_entropy(logits.transpose(1, 2), labels)


def of_both_kinds(trainer, logits, labels):
    return per_label(trainer, logits, labels) + per_sample(trainer, logits, labels)


def warming_up(trainer, logits, labels):
    coefficient = trainer.state.global_step / 10
    return per_label(trainer, logits, labels) + coefficient * per_sample(trainer, logits, labels)


def in_training_only(trainer, logits, labels):
    return per_label(trainer, logits, labels) + trainer.model.training * per_sample(trainer, logits, labels)


def said_of_loss(trainer):
    """Train, and return the lines that say what the loss is."""
    with logged_lines() as lines:
        trainer.train()
    return " ".join(line for line in lines if "the loss of a batch is" in line)


def adapted_llama(dtype):
    peft = pytest.importorskip("peft")
    model = llama(transformers.LlamaForTokenClassification, num_labels=3)
    return peft.get_peft_model(model.to(dtype), peft.LoraConfig(r=2, target_modules=["q_proj", "v_proj"]))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (per_label, "is a mean over the labels"),
        (per_sample, "is a mean over the samples"),
        (of_both_kinds, "is not a mean"),
        (warming_up, "is not a mean"),
        (in_training_only, "is not a mean"),
    ],
)
def test_the_kind_of_mean_is_found_in_any_precision(function, expected, dtype):
    trainer = make(with_loss(heturun.Trainer, function), model=lambda: adapted_llama(dtype), arguments={"max_steps": 2})
    assert expected in said_of_loss(trainer)


@pytest.mark.parametrize(("function", "expected"), [(per_label, "labels"), (per_sample, "samples")])
def test_the_closest_candidate_wins_if_the_arithmetic_stays_coarse(function, expected):
    def in_bfloat16(trainer, logits, labels):
        return 1000 + function(trainer, logits.bfloat16().float(), labels)  # so both are within the tolerance

    assert f"is a mean over the {expected}" in said_of_loss(make(with_loss(heturun.Trainer, in_bfloat16)))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_the_divergence_of_an_adapter_from_its_base_is_seen_although_it_starts_at_zero(dtype):
    class Anchored(heturun.Trainer):
        def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
            outputs = model(**inputs)
            with torch.no_grad():
                target = base(**inputs).logits.float().softmax(-1)
            scores = outputs.logits.float().log_softmax(-1)
            return outputs.loss + torch.nn.functional.kl_div(scores, target, reduction="batchmean")

    trainer = make(Anchored, model=lambda: adapted_llama(dtype), arguments={"max_steps": 1})
    base = copy.deepcopy(trainer.model).eval()
    assert "is not a mean" in said_of_loss(trainer)


def even_at_first():
    """Return the options for data whose first update has samples of one length."""
    tokens = [ids[:4] for ids in sequences(12, 0)] + sequences(12, 1)
    rows = [{"input_ids": ids, "labels": [token % 3 for token in ids]} for ids in tokens]
    return {"rows": rows, "arguments": {"train_sampling_strategy": "sequential"}}


@pytest.mark.parametrize("function", [per_label, per_sample])
def test_a_first_batch_of_equal_lengths_does_not_hide_the_kind_of_mean(function):
    kinds = (with_loss(base, function) for base in (heturun.Trainer, transformers.Trainer))
    assert_close(*(trained(make(kind, **even_at_first())) for kind in kinds))


@pytest.mark.parametrize("mean", ["labels", "samples"])
def test_labels_that_equal_the_tokens_of_an_even_batch_do_not_hide_the_kind_of_mean(mean):
    def make_own(base):
        class Own(base):
            def compute_loss(self, model, inputs, **named):
                if mean == "labels":
                    return 2 * super().compute_loss(model, inputs, **named)
                return per_sample(self, model(inputs["input_ids"]).logits[:, :-1], inputs["labels"][:, 1:])

        options = even_at_first()
        options["rows"] = [row | {"labels": row["input_ids"]} for row in options["rows"]]
        return make(Own, model=llama, **options)

    ours = make_own(heturun.Trainer)
    assert f"is a mean over the {mean}" in said_of_loss(ours)
    assert_close(ours.model.state_dict(), trained(make_own(transformers.Trainer))[0])


def test_a_loss_of_both_kinds_is_found_although_the_first_batch_has_equal_lengths():
    trainer = make(with_loss(heturun.Trainer, of_both_kinds), **even_at_first())
    assert "the loss of a batch is a mean only if" in said_of_loss(trainer)


def test_a_sum_is_added_up_over_the_microbatches():
    def summed(trainer, logits, labels):
        return torch.nn.functional.cross_entropy(logits.transpose(1, 2), labels, reduction="sum") / 20

    assert_close(*(trained(make(with_loss(base, summed))) for base in (heturun.Trainer, transformers.Trainer)))


@pytest.mark.parametrize("obeys_switch", [True, False])
def test_products_in_tf32_do_not_pass_for_a_loss_that_is_no_mean(monkeypatch, request, obeys_switch):
    def rounded(values):
        if obeys_switch and not torch.backends.cuda.matmul.allow_tf32:
            return values
        short = ((values.detach().contiguous().view(torch.int32) + 4096) & -8192).view(torch.float32)
        return values + (short - values.detach())

    def forward(self, inputs):
        pieces = 1 if len(inputs) > 4 else 2  # cuBLAS sums in an order that depends on the batch
        pairs = zip(rounded(inputs).chunk(pieces, -1), rounded(self.weight).chunk(pieces, -1), strict=True)
        return sum(left @ right.T for left, right in pairs) + self.bias

    def model():
        sizes = {"hidden_size": 128, "intermediate_size": 256, "num_hidden_layers": 6, "num_attention_heads": 2}
        config = transformers.BertConfig(vocab_size=32, num_labels=3, initializer_range=0.2, **sizes)
        return transformers.BertForTokenClassification(config)

    monkeypatch.setattr(torch.nn.Linear, "forward", forward)
    matmul = torch.backends.cuda.matmul
    for switch in ("fp32_precision", "allow_tf32"):
        request.addfinalizer(partial(setattr, matmul, switch, getattr(matmul, switch)))
    matmul.allow_tf32 = True
    assert "is a mean over the labels" in said_of_loss(make(heturun.Trainer, model=model, arguments={"max_steps": 1}))
    assert matmul.allow_tf32


@pytest.mark.parametrize(
    ("is_used", "expected"), [(True, "a router's auxiliary loss"), (False, "is a mean over the labels")]
)
def test_a_routers_loss_is_recognised_however_small(is_used, expected):
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "vocab_size": 32}
    heads = {"num_attention_heads": 2, "num_key_value_heads": 2}
    config = transformers.MixtralConfig(output_router_logits=is_used, router_aux_loss_coef=1e-7, **sizes, **heads)
    trainer = make(heturun.Trainer, model=lambda: transformers.MixtralForCausalLM(config), arguments={"max_steps": 1})
    assert expected in said_of_loss(trainer)


@pytest.mark.parametrize(
    ("losses", "expected"), [(["sigmoid"], "is a mean over the samples"), (["aot_unpaired"], "is not a mean")]
)
def test_dpo_is_tested_beside_its_reference_model_in_bfloat16(losses, expected, monkeypatch):
    trl = pytest.importorskip("trl")
    datasets = pytest.importorskip("datasets")
    monkeypatch.setenv("CI", "1")  # TRL would send telemetry
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    pairs = [{"prompt": "w0 ", "chosen": text(ids[:2]), "rejected": text(ids[2:])} for ids in sequences(8, 0)]
    model = llama().bfloat16()
    trainer = heturun.adapt_trainer(trl.DPOTrainer)(
        model,
        copy.deepcopy(model),
        trl.DPOConfig("out", loss_type=losses, beta=1.0, bf16=True, max_steps=1, save_strategy="no", use_cpu=True),
        train_dataset=datasets.Dataset.from_list(pairs),
        processing_class=tokenizer(),
    )
    assert expected in said_of_loss(trainer)


@pytest.mark.parametrize("ignored", [0, 255])
def test_an_ignored_class_has_no_class_weight(ignored):
    def weighted(trainer, logits, labels):
        targets = labels.masked_fill(labels < 0, ignored)
        weights = torch.tensor([3.0, 1.0, 5.0])
        return torch.nn.functional.cross_entropy(logits.transpose(1, 2), targets, weight=weights, ignore_index=ignored)

    rows = [{"input_ids": ids, "labels": [1, *(token % 3 or ignored for token in ids[1:])]} for ids in sequences(27, 0)]
    kinds = (with_loss(base, weighted) for base in (heturun.Trainer, transformers.Trainer))
    assert_close(*(trained(make(kind, rows=rows)) for kind in kinds))


def test_a_sampler_that_may_divide_the_data_by_rank_gets_a_warning():
    from pipeline.hf_trainer.differing_data import TrainingData, judge

    def describe(indices):
        trainer = make(transformers.Trainer)
        trainer._get_train_sampler = lambda dataset: torch.utils.data.SubsetRandomSampler(indices)
        trainer.callback_handler.train_dataloader = trainer.get_train_dataloader()
        data = TrainingData(trainer)
        return data.describe_loop() | data.describe_samples()

    halves = [describe(range(rank, 27, 2)) for rank in range(2)]
    assert "only rank 0's batches are used for training" in judge(halves, source=0, pipelines=2).warning
    assert judge([describe(range(27))] * 2, source=0, pipelines=2).warning is None


def test_a_stated_count_weights_the_microbatches():
    def over_positive_labels(trainer, logits, labels):
        return per_label(trainer, logits, labels.masked_fill(labels == 0, -100))

    trainer = make(with_loss(heturun.Trainer, over_positive_labels))
    trainer.loss_is_mean_over = lambda batch: (batch["labels"] > 0).sum()
    assert_close(trained(trainer), trained(make(with_loss(transformers.Trainer, over_positive_labels))))


def test_a_stated_kind_of_mean_replaces_the_test():
    for stated, expected in {"labels": "over the labels", "samples": "over the samples", "none": "not a mean"}.items():
        trainer = make(with_loss(heturun.Trainer, per_label if stated == "none" else across_samples))
        trainer.loss_is_mean_over = stated
        assert expected in said_of_loss(trainer)
    trainer = make(heturun.Trainer)
    trainer.loss_is_mean_over = "tokens"
    with pytest.raises(UserError, match="loss_is_mean_over cannot be 'tokens'; set it to 'labels', 'samples', 'none'"):
        trainer.train()


def test_a_callback_reads_the_clipped_gradients_and_can_freeze_weights_by_them():
    class Pruning(GradientSums):
        def on_optimizer_step(self, args, state, control, model, **named):
            trainer.evaluate(trainer.train_dataset[:2])  # which must not clear them
            super().on_optimizer_step(args, state, control, model, **named)
            with_gradient = [parameter for parameter in model.parameters() if parameter.grad is not None]
            max(with_gradient, key=lambda parameter: parameter.grad.norm()).requires_grad = False

        def on_step_end(self, args, state, control, model, **_):
            assert all(parameter.grad is None for parameter in model.parameters())

    results = []
    for kind in (heturun.Trainer, transformers.Trainer):
        callback = Pruning()
        trainer = make(kind, callbacks=[callback], arguments={"max_grad_norm": 0.1})
        results.append((trained(trainer), callback.sums))
    assert_close(*results, atol=1e-5, rtol=1e-4)


def test_reading_gradients_within_an_update_is_refused_by_name():
    class Early(transformers.TrainerCallback):
        def on_substep_end(self, args, state, control, model, **_):
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)

    class Watching(heturun.Trainer):
        def training_step(self, model, *more):
            loss = super().training_step(model, *more)
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            return loss

    with pytest.raises(UserError, match=r"^Early\.on_substep_end reads the gradients"):
        make(heturun.Trainer, callbacks=[Early()]).train()
    trainer = make(Watching)
    with pytest.raises(UserError, match=r"^Watching\.training_step reads the gradients"):
        trainer.train()
    assert trainer.model.classifier.weight.grad is None


def test_a_subclass_without_a_constructor_is_adapted():
    class Further(with_loss(transformers.Trainer, per_sample)):
        pass

    assert_close(trained(make(heturun.adapt_trainer(Further))), trained(make(Further)))


def test_a_constructor_that_skips_the_adapter_is_refused():
    class ByName(transformers.Trainer):
        def __init__(self, **named):
            transformers.Trainer.__init__(self, **named)

    with pytest.raises(UserError, match=r"ByName\.__init__ calls Trainer\.__init__ by name"):
        make(heturun.adapt_trainer(ByName))


def test_what_a_subclass_records_in_an_evaluation_is_logged():
    class Recording(transformers.Trainer):
        def compute_loss(self, model, inputs, *more, **named):
            self.tokens = int(inputs["attention_mask"].sum())
            return super().compute_loss(model, inputs, *more, **named)

        def log(self, logs, start_time=None):
            logs["tokens"] = self.tokens
            super().log(logs, start_time)

    trainer = make(heturun.adapt_trainer(Recording))
    trainer.train()
    assert trainer.evaluate([{"input_ids": [4, 5, 6], "labels": [0, 1, 2]}])["tokens"] == 3


def test_a_later_evaluation_runs_the_loss_on_whole_batches_if_the_first_has_stored_values():
    class Recording(heturun.Trainer):
        def compute_loss(self, model, inputs, *more, **named):
            if not model.training:
                self.records.setdefault("sizes", io.StringIO()).write(str(len(inputs["input_ids"])))
            return super().compute_loss(model, inputs, *more, **named)

    trainer = make(Recording)
    trainer.records = {}
    for _ in range(2):
        trainer.evaluate(trainer.train_dataset[:6])
    assert trainer.records["sizes"].getvalue() == "66"


@pytest.mark.parametrize("is_nested", [False, True])
def test_an_evaluations_loss_counts_each_sample_once_in_the_trainers_state(is_nested):
    class Counting(heturun.Trainer):
        def compute_loss(self, model, inputs, *more, **named):
            counts = self.state.counts if is_nested else vars(self.state)
            counts["samples"] = counts.get("samples", 0) + len(inputs["input_ids"])
            return super().compute_loss(model, inputs, *more, **named)

    trainer = make(Counting)
    trainer.state.counts = {}
    trainer.evaluate(trainer.train_dataset[:6])
    samples = trainer.state.counts["samples"] if is_nested else trainer.state.samples
    assert samples == 6


def test_what_compute_loss_stores_for_no_log_is_undone_with_one_warning():
    def recording(trainer, logits, labels):
        trainer.seen.append(1.0)
        trainer.total += 1
        return per_sample(trainer, logits, labels)

    trainer = make(with_loss(heturun.Trainer, recording))
    trainer.seen = []
    trainer.total = torch.zeros(())
    with logged_lines() as lines:
        trainer.train()
    assert sum("(self.seen, self.total) are discarded" in line for line in lines) == 1
    assert not trainer.seen and not trainer.total


@pytest.mark.parametrize("has_own_log", [True, False])
def test_a_loss_that_depends_on_its_records_is_refused(has_own_log):
    def growing(trainer, logits, labels):
        trainer.seen.append(1.0)
        return len(trainer.seen) * per_sample(trainer, logits, labels)

    class Logging(with_loss(heturun.Trainer, growing)):
        def log(self, logs, start_time=None):
            super().log({**logs, "mean": sum(self.seen) / len(self.seen)}, start_time)

    trainer = make(Logging if has_own_log else with_loss(heturun.Trainer, growing))
    trainer.seen = []
    with pytest.raises(UserError, match=r"depends on values that compute_loss stores \(self.seen\)"):
        trainer.train()
    assert trainer.state.global_step == 0


def test_a_count_in_the_state_stays_and_is_logged_even_if_the_loss_depends_on_it():
    def growing(trainer, logits, labels):
        trainer.state.rows = getattr(trainer.state, "rows", 0) + len(labels)
        return trainer.state.rows * per_sample(trainer, logits, labels)

    class Logging(with_loss(heturun.Trainer, growing)):
        def log(self, logs, start_time=None):
            super().log({**logs, "rows": self.state.rows}, start_time)

    trainer = make(Logging, arguments={"max_steps": -1, "num_train_epochs": 1})
    with logged_lines() as lines:
        trainer.train()
    assert sum("self.state.rows once per micro-batch, so the loss must not depend" in line for line in lines) == 1
    assert trainer.state.log_history[-1]["rows"] == len(trainer.train_dataset)


def test_a_metric_that_a_subclass_adds_to_those_of_trl_is_logged(monkeypatch):
    trl = pytest.importorskip("trl")
    datasets = pytest.importorskip("datasets")
    monkeypatch.setenv("CI", "1")  # TRL would send telemetry

    class Counting(trl.SFTTrainer):
        def compute_loss(self, model, inputs, *more, **named):
            self._metrics["train"]["length"].append(inputs["attention_mask"].sum(1).float().mean().item())
            return super().compute_loss(model, inputs, *more, **named)

    def lengths(kind):
        args = trl.SFTConfig("out", max_steps=2, logging_steps=1, save_strategy="no", use_cpu=True, bf16=False)
        rows = datasets.Dataset.from_list([{"text": text(ids)} for ids in sequences(16, 0)])
        trainer = kind(llama(), args, train_dataset=rows, processing_class=tokenizer())
        trainer.train()
        return [entry["length"] for entry in trainer.state.log_history[:2]]

    assert lengths(heturun.adapt_trainer(Counting)) == pytest.approx(lengths(Counting))


class Plain(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.table = torch.nn.Embedding(32, 3)

    def forward(self, input_ids, labels, attention_mask):
        return {"loss": torch.nn.functional.cross_entropy(self.table(input_ids).transpose(1, 2), labels)}


def test_a_module_without_save_pretrained_is_saved_as_by_the_stock_class(tmp_path):
    saved = []
    for kind in (heturun.Trainer, transformers.Trainer):
        trainer = make(kind, model=Plain)
        trainer.train()
        trainer.save_model(folder := tmp_path / kind.__module__)
        saved.append((sorted(each.name for each in folder.iterdir()), load_file(folder / "model.safetensors")))
    assert saved[0][0] == saved[1][0]
    assert_close(saved[0][1], saved[1][1])


@pytest.mark.parametrize("writer", ["stock", "restarted"])
def test_a_run_continues_from_a_stock_checkpoint_or_after_a_restart(writer, monkeypatch, tmp_path):
    arguments = {"optim": "adamw_torch", "adam_epsilon": 1e-3, "save_strategy": "steps", "save_steps": 2}
    whole = make(transformers.Trainer if writer == "stock" else heturun.Trainer, arguments=arguments)
    expected = trained(whole)
    (tmp_path / "out/checkpoint-4/trainer_state.json").unlink()  # as if the job had failed while it saved
    if writer == "restarted":
        monkeypatch.setenv("HETURUN_RESTART", json.dumps([f"out/checkpoint-{n}/heturun" for n in (2, 4)]))
    resumed = make(heturun.Trainer, arguments=arguments)
    steps = []
    resumed.model.classifier.weight.register_hook(lambda _: steps.append(resumed.state.global_step))
    assert_close(trained(resumed, resume_from_checkpoint=writer == "stock"), expected, atol=1e-5, rtol=0)
    assert min(steps) == 2


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("deepspeed", "zero.json"),
        ("fsdp", True),
        ("average_tokens_across_devices", False),
        ("optim", "galore_adamw_layerwise"),
        ("save_on_each_node", True),
    ],
)
def test_an_argument_that_cannot_be_honoured_is_refused_by_name(name, value):
    args = transformers.TrainingArguments("out", use_cpu=True)
    setattr(args, name, value)
    with pytest.raises(UserError, match=f"^{name}={value} does not work with heturun.Trainer"):
        heturun.Trainer(llama(), args)


@pytest.mark.parametrize(
    ("flags", "message"), [("--preduce", "--preduce: partial reduce does not work"), ("--epochs 2", "num_train_epochs")]
)
def test_a_flag_that_cannot_be_honoured_is_refused_by_name(flags, message, monkeypatch):
    monkeypatch.setenv("HETURUN_ARGS", flags)
    with pytest.raises(UserError, match=message):
        make(heturun.Trainer)


def test_a_step_that_would_bypass_the_pipeline_is_refused():
    class Own(transformers.Trainer):
        def training_step(self, model, inputs, num_items_in_batch=None):
            return self.compute_loss(model, inputs)

    class Twice(heturun.Trainer):
        def training_step(self, *args):
            return super().training_step(*args) + super().training_step(*args)

    class Early(transformers.TrainerCallback):
        def on_pre_optimizer_step(self, *args, **kwargs):
            pass

    with pytest.raises(UserError, match=re.escape("Own.training_step does not call super().training_step")):
        make(heturun.adapt_trainer(Own)).train()
    with pytest.raises(UserError, match="Twice runs its own training step"):
        make(Twice).train()
    with pytest.raises(UserError, match=r"Early\.on_pre_optimizer_step would run after the update"):
        make(heturun.Trainer, callbacks=[Early()]).train()
    with pytest.raises(UserError, match="pass a subclass of transformers"):
        heturun.adapt_trainer(make(transformers.Trainer))


def test_an_override_is_refused_only_if_it_will_run():
    class Own(heturun.Trainer):
        def _load_best_model(self):
            raise NotImplementedError

    assert make(Own, arguments={"max_steps": 1}).train().global_step == 1
    best = {"load_best_model_at_end": True, "eval_strategy": "steps", "save_strategy": "steps"}
    with pytest.raises(UserError, match=r"Own\._load_best_model does not call super"):
        make(Own, arguments=best, eval_dataset=[]).train()


def test_batches_that_are_lists_as_under_grpo_are_refused():
    trainer = make(heturun.Trainer)
    trainer.data_collator = list
    with pytest.raises(UserError, match=r"the loader yields a list.*such as GRPO"):
        trainer.train()


def test_a_changed_method_of_transformers_is_named(monkeypatch):
    monkeypatch.setattr(transformers.Trainer, "_save_rng_state", lambda self, output_dir, more: None)
    with pytest.raises(UserError, match=r"Trainer\._save_rng_state has changed in transformers 5"):
        make(heturun.Trainer)


def test_a_renamed_parameter_or_attribute_of_transformers_is_named(monkeypatch):
    def run_epoch(self, model, epoch, loader, *more):
        raise NotImplementedError

    with monkeypatch.context() as patched:
        patched.setattr(transformers.Trainer, "_run_steps", transformers.Trainer._run_epoch, raising=False)
        patched.setattr(transformers.Trainer, "_run_epoch", run_epoch)
        with pytest.raises(UserError, match=r"Trainer\._run_epoch has changed .* no parameter train_dataloader"):
            make(heturun.Trainer)
    monkeypatch.setitem(checks.RELIED_ON, "_former_loss", checks.ATTRIBUTE)
    with pytest.raises(UserError, match=r"Trainer\._former_loss has changed .*Trainer does not use it"):
        make(heturun.Trainer)


def test_all_overrides_and_private_members_of_trainer_are_listed():
    overrides = {name for name in vars(heturun.Trainer) if inspect.isfunction(vars(transformers.Trainer).get(name))}
    source = "".join(path.read_text() for path in Path(checks.__file__).parent.rglob("*.py"))
    private = set(re.findall(r"(?:trainer|_stock|Trainer)\.(_[a-z]\w*)", source))
    of_trl = {"_metrics", "_total_train_tokens"}  # their patch checks them
    used = overrides | private | set(checks.IN_EVERY_TRAINING)
    assert used - {"__init__", "__annotate_func__", *checks.REPLACED, *of_trl} <= checks.RELIED_ON.keys()


def test_a_further_parameter_is_refused_only_if_it_would_break_a_call(monkeypatch):
    monkeypatch.setattr(transformers.Trainer, "_maybe_log_save_evaluate", lambda self, new: self._save_checkpoint())
    monkeypatch.setattr(transformers.Trainer, "_prepare_inputs", lambda self, inputs, more=None: inputs)
    make(heturun.Trainer)
    monkeypatch.setattr(transformers.Trainer, "_prepare_inputs", lambda self, inputs, more: inputs)
    with pytest.raises(UserError, match=r"Trainer\._prepare_inputs has changed"):
        make(heturun.Trainer)


def test_a_new_optional_parameter_of_an_overridden_method_is_ignored_with_one_warning(monkeypatch):
    stock = transformers.Trainer.get_total_train_batch_size
    monkeypatch.setattr(
        transformers.Trainer, "get_total_train_batch_size", lambda self, args, hint=None, *, tag=None: stock(self, args)
    )
    trainer = make(checks.accepting_new_parameters(type("Later", (heturun.Trainer,), {})))
    with logged_lines() as lines:
        sizes = [trainer.get_total_train_batch_size(trainer.args, hint, tag=None) for hint in (None, 1, 2)]
    assert sizes == [12] * 3
    (warning,) = lines
    assert "heturun ignores the argument hint of Trainer.get_total_train_batch_size" in warning


def test_a_missing_accelerate_is_named(monkeypatch):
    package = sys.modules[heturun.Trainer.__module__.rpartition(".")[0]]
    monkeypatch.setitem(sys.modules, "accelerate", None)
    with pytest.raises(UserError, match="pip install accelerate"):
        runpy.run_path(package.__file__)


def test_the_last_batch_of_a_stream_counts_by_its_samples_in_the_evaluation_loss():
    class Equal(torch.utils.data.IterableDataset):
        def __iter__(self):
            return ({"input_ids": ids[:4], "labels": ids[:4]} for ids in sequences(9, 0))

    stock, ours = (make(kind, model=llama).evaluate(Equal()) for kind in (transformers.Trainer, heturun.Trainer))
    assert ours["eval_loss"] == pytest.approx(stock["eval_loss"], abs=1e-6)


def test_what_a_relaunch_could_not_continue_is_refused_under_replan(monkeypatch):
    monkeypatch.setenv(VARIABLE, Attempt(number=1, job=7).to_json())
    for name in ("save_only_model", "ignore_data_skip"):
        with pytest.raises(UserError, match=f"{name}=True with --replan"):
            make(heturun.Trainer, arguments={name: True})
    (trainer := make(heturun.Trainer, arguments={"max_steps": 1})).train()
    with pytest.raises(UserError, match="can train only once"):
        trainer.train()


def test_modes_and_operations_follow_a_callback_as_under_the_stock_class():
    class Meddler(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, model, **_):
            model.lm_head.eval()
            model.register_parameter(f"added{state.global_step}", torch.nn.Parameter(torch.ones(9), False))

    def sensitive_to_mode():
        model = llama()
        model.lm_head.register_forward_hook(lambda head, _, logits: logits if head.training else -logits)
        return model

    def run(kind):
        trainer = make(kind, model=sensitive_to_mode, arguments={"max_steps": 2}, callbacks=[Meddler()])
        return trainer.train().training_loss, trainer.state.total_flos

    loss, operations = run(heturun.Trainer)
    stock_loss, stock_operations = run(transformers.Trainer)
    assert loss == pytest.approx(stock_loss, rel=1e-5)
    assert operations == stock_operations > 0
