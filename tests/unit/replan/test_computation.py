"""A newcomer is admitted by what its model computes. No script here is seeded."""

import json
from functools import partial
from pathlib import Path

import peft
import pytest
import torch
import torch.nn.functional as F
import transformers
from torch import nn
from torch.testing import assert_close

import heturun
from pipeline.core.extra_arguments import PROBE
from pipeline.models.layered import Block, LayeredModel
from pipeline.models.replay.batch import BatchFormat, default_loss
from pipeline.models.replay.trial import ON_CPU
from pipeline.replan.computation import GRADIENT, ModuleForward, describe_computation
from pipeline.train.attempts import job_identity
from tests.conftest import thorough
from tests.helpers.scripts import qlora_script
from tests.helpers.scripts.trainer_scripts import tokenizer

TOKENS = torch.randint(3, 30, (8, 12), generator=torch.Generator().manual_seed(1))
ROWS = [{"input_ids": row, "labels": row} for row in TOKENS]
PAIRS = list(zip(TOKENS.float().sin(), torch.arange(8) % 3, strict=True))


@pytest.fixture
def identity(tmp_path, monkeypatch):
    """Return a function that runs a script as a newcomer's probe, and returns its identity."""
    path = tmp_path / "probe.json"
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(PROBE, str(path))

    def run(script, *args, **options):
        path.write_text(json.dumps({"identity": '{"computation": null}', "workers": 0, "gpus": 0}))
        with monkeypatch.context() as patch, pytest.raises(SystemExit):
            patch.setattr(job_identity, "difference", lambda _, own: own)
            script(*args, **options)
        return json.loads(path.read_text())["problem"]

    return run


def problem(job, newcomer):
    assert "values" in job["computation"], job["computation"]
    return job_identity.difference(job, newcomer)


def with_lora(model, **lora):
    return peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM", r=4, lora_dropout=0.1, **lora))


def llama(lora=(), dtype=torch.float32, **config):
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=64, attention_dropout=0.1, **sizes | config)
    return with_lora(transformers.LlamaForCausalLM(config).to(dtype), **dict(lora))


def cross_entropy(outputs, labels, num_items_in_batch=None, **options):
    return F.cross_entropy(outputs.logits[:, :-1].flatten(0, 1), labels[:, 1:].flatten(), **options)


def fit(model, loss=None, rows=ROWS, **options):
    def own_loss(model, batch):
        return loss(model(batch["input_ids"]), batch["labels"])

    heturun.fit(model, rows, loss=loss and own_loss, device="cpu", **options)


def trainer(model, loss=None, rows=ROWS, kind=None, workers=0, **options):
    arguments = transformers.TrainingArguments("out", max_steps=3, use_cpu=True, dataloader_num_workers=workers)
    (kind or heturun.Trainer)(model, arguments, train_dataset=rows, compute_loss_func=loss, **options).train()


@thorough(except_cases=["*-fit", "alpha-*"])
@pytest.mark.parametrize("script", [fit, trainer])
@pytest.mark.parametrize(
    ("change", "where"),
    [
        pytest.param({"lora": {"lora_alpha": 9}}, "layers.0.self_attn.q_proj", id="alpha"),
        pytest.param({"lora": {"use_rslora": True}}, "layers.0.self_attn.q_proj", id="rslora"),
        pytest.param({"lora": {"alpha_pattern": {"1.self_attn.v_proj": 16}}}, "1.self_attn.v_proj", id="pattern"),
        pytest.param({"rope_theta": 5e5}, "layers.0.self_attn.o_proj", id="rope"),
        pytest.param({"num_attention_heads": 4}, "layers.0.self_attn.o_proj", id="heads"),
    ],
)
def test_a_model_of_the_same_shapes_is_refused_by_the_first_module_that_differs(identity, script, change, where):
    refusal = problem(identity(script, llama()), identity(script, llama(**change)))
    assert refusal.startswith("the model's results differ") and f"{where} differs from" in refusal


@pytest.mark.parametrize("script", [fit, trainer])
@pytest.mark.parametrize("change", [{"label_smoothing": 0.1}, {"reduction": "sum"}])
def test_another_loss_is_refused(identity, script, change):
    job = identity(script, llama(), cross_entropy)
    assert GRADIENT in job["computation"]["values"]
    assert "the loss differs" in problem(job, identity(script, llama(), partial(cross_entropy, **change)))


@thorough(except_cases=["dtype0-*"])
@pytest.mark.parametrize("script", [fit, trainer])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_other_random_weights_dropout_and_another_attention_kernel_are_admitted(identity, script, dtype):
    mask = (torch.arange(12) >= 3).long()
    padded = [
        {"input_ids": row, "attention_mask": mask, "labels": row.where(mask.cumsum(0) > 1, -100)} for row in TOKENS
    ]
    job = identity(script, llama(dtype=dtype), rows=padded)
    assert problem(job, identity(script, llama(dtype=dtype, attn_implementation="eager"), rows=padded)) is None
    assert "o_proj" in problem(job, identity(script, llama(dtype=dtype, rope_theta=1e6), rows=padded))


@thorough(except_cases=["2-8"])
@pytest.mark.parametrize(("layers", "alpha"), [(2, 8), (2, 64), (16, 64)])
def test_a_device_that_multiplies_in_tf32_or_bfloat16_is_admitted(identity, layers, alpha, monkeypatch):
    def build(alpha):
        return llama({"lora_alpha": alpha}, num_hidden_layers=layers, hidden_size=64)

    def as_tf32(tensor):
        rounded = ((tensor.detach().contiguous().view(torch.int32) + 0x1000) & ~0x1FFF).view(torch.float32)
        return tensor + (rounded - tensor.detach())

    job = identity(fit, build(alpha))
    autocasting = build(alpha)
    autocasting.forward = torch.autocast("cpu", cache_enabled=False)(autocasting.forward)
    assert problem(job, identity(fit, autocasting)) is None
    monkeypatch.setattr(nn.Linear, "forward", lambda self, x: F.linear(as_tf32(x), as_tf32(self.weight), self.bias))
    newcomer = identity(fit, build(alpha))
    assert newcomer["computation"] != job["computation"]
    assert problem(job, newcomer) is None
    assert "q_proj" in problem(job, identity(fit, build(2 * alpha)))


@pytest.mark.parametrize(
    ("script", "build", "kind"),
    [
        (partial(fit, init="base"), qlora_script.on_meta, "nf4"),
        (fit, qlora_script.pretrained, "int8"),
        (trainer, qlora_script.pretrained, "nf4"),
    ],
)
def test_qlora_is_compared_too(identity, script, build, kind):
    qlora_script.save_base()
    job, same, other = (identity(script, with_lora(build(kind), lora_alpha=alpha)) for alpha in (8, 8, 16))
    assert problem(job, same) is None
    assert "q_proj" in problem(job, other)


class Noisy(nn.Module):
    def __init__(self, scale=1.0):
        super().__init__()
        self.scale = scale
        self.layers = nn.Sequential(nn.Linear(12, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 3))
        self.register_buffer("projection", torch.randn(12, 12))
        self.register_buffer("order", torch.randperm(12))

    def forward(self, x):
        x = F.dropout(x[:, self.order] @ self.projection, 0.5) + torch.randn_like(x)
        return self.scale * self.layers(x)


def in_blocks(scale=1.0):
    blocks = (Block("stem", "stem.", partial(nn.Linear, 12, 12)), Block("body", "body.", partial(Noisy, scale)))
    return LayeredModel("blocks", blocks, 0, 0, lambda size: (torch.ones(size, 12),))


@pytest.mark.parametrize("build", [Noisy, in_blocks])
def test_noise_and_random_buffers_hide_no_difference_and_make_none(identity, build):
    job = identity(fit, build(), rows=PAIRS)
    assert problem(job, identity(fit, build(), rows=PAIRS)) is None
    assert "the model's results differ" in problem(job, identity(fit, build(scale=1.2), rows=PAIRS))


def test_samples_from_an_unseeded_generator_are_admitted(identity):
    generator = torch.Generator()

    def collate(samples):
        inputs, labels = torch.utils.data.default_collate(samples)
        return inputs + torch.randn(inputs.shape, generator=generator), labels

    job, newcomer = (identity(fit, Noisy(), rows=PAIRS, collate=collate) for _ in range(2))
    assert problem(job, newcomer) is None


def test_what_a_trainer_s_subclass_sets_after_the_constructor_counts(identity):

    class Weighted(heturun.Trainer):
        def __init__(self, *args, weight, **options):
            super().__init__(*args, **options)
            self.weight = weight

        def compute_loss(self, model, inputs, **_):
            outputs = model(**inputs)
            return outputs.loss + self.weight * self.state.global_step * outputs.logits.square().mean()

    job, same, other = (identity(trainer, llama(), kind=Weighted, weight=weight) for weight in (0.1, 0.1, 0.3))
    assert problem(job, same) is None
    assert "the loss differs" in problem(job, other)


def test_a_trainer_s_collator_is_compared_and_its_stream_is_not_consumed(identity):
    class Once(torch.utils.data.IterableDataset):
        def __init__(self):
            self.left = list(ROWS)

        def __iter__(self):
            while self.left:
                yield self.left.pop()

    def truncating(samples):
        return {name: values[:, :6] for name, values in transformers.default_data_collator(samples).items()}

    assert "collator" in problem(identity(trainer, llama()), identity(trainer, llama(), data_collator=truncating))
    stream = Once()
    job = identity(trainer, llama(), rows=stream)
    assert len(stream.left) == len(ROWS)
    assert "q_proj" in problem(job, identity(trainer, llama({"lora_alpha": 16}), rows=stream))


@pytest.mark.integration
@thorough(except_cases=["arguments"])
@pytest.mark.parametrize("asked_by", ["arguments", "own loader"])
def test_a_trainer_with_loader_processes_reads_the_same_identity_in_one_of_them(identity, asked_by, set_start_method):
    set_start_method("fork")  # local classes cannot be pickled

    class Masked(torch.utils.data.Dataset):
        def __len__(self):
            return len(ROWS)

        def __getitem__(self, index):
            if torch.utils.data.get_worker_info() is None:
                Path("read by the training process").touch()
            return {"input_ids": TOKENS[index] * (torch.rand(12) < 0.8), "labels": TOKENS[index]}

    class OwnLoader(heturun.Trainer):
        def __init__(self, *args, **options):
            super().__init__(*args, **options)
            self.workers = 1

        def get_train_dataloader(self):
            return torch.utils.data.DataLoader(self.train_dataset, 2, num_workers=self.workers)

    options = {"workers": 1} if asked_by == "arguments" else {"kind": OwnLoader}
    newcomer = identity(trainer, llama(), rows=Masked(), **options)
    assert not Path("read by the training process").exists()
    job = identity(trainer, llama(), rows=Masked())
    assert newcomer["data"] == job["data"] and None not in job["data"]["training"][1]
    assert problem(job, newcomer) is None


@pytest.mark.parametrize("name", ["SFT", "DPO"])
def test_trl_s_trainers_are_compared(identity, name):
    trl = pytest.importorskip("trl")

    from datasets import Dataset

    def script(alpha):
        words = sorted(tokenizer().get_vocab())[-6:]
        row = {"prompt": " ".join(words[:2]), "chosen": " " + " ".join(words[2:]), "rejected": f" {words[0]}"}
        data = Dataset.from_list([{"text": " ".join(words)} if name == "SFT" else row] * 4)
        arguments = getattr(trl, f"{name}Config")("out", use_cpu=True, bf16=False)
        kind = heturun.adapt_trainer(getattr(trl, f"{name}Trainer"))
        kind(llama({"lora_alpha": alpha}), args=arguments, train_dataset=data, processing_class=tokenizer()).train()

    job = identity(script, 8)
    assert problem(job, identity(script, 8)) is None
    assert "q_proj" in problem(job, identity(script, 16))


def test_a_model_that_cannot_run_on_other_weights_is_admitted_with_a_warning(identity, capsys):
    def strict_loss(model, batch):
        assert len(model.order.unique()) == 12, "no permutation"
        return default_loss(model, batch)

    job, newcomer = (identity(heturun.fit, Noisy(), PAIRS, loss=strict_loss, device="cpu") for _ in range(2))
    job_identity._log_limits(job)  # as the first attempt does
    assert "cannot be checked against the job's model outputs" in "".join(capsys.readouterr())
    assert job_identity.difference(job, newcomer) is None
    assert "no permutation" in problem(identity(fit, Noisy(), rows=PAIRS), newcomer)


def test_the_comparison_leaves_no_trace(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    qlora_script.save_base()
    model = with_lora(qlora_script.pretrained("nf4")).train()
    batch = {"input_ids": TOKENS, "labels": TOKENS}
    batches = BatchFormat(batch)
    torch.manual_seed(0)
    expected = model(**batch).logits
    torch.manual_seed(0)
    assert "values" in describe_computation(
        lambda: ModuleForward(model, default_loss, batches, batches.example), ON_CPU
    )
    assert_close(model(**batch).logits, expected, rtol=0, atol=0)
    assert not any(module._forward_hooks or module._forward_pre_hooks for module in model.modules())


def test_a_job_of_0_2_0_continues_although_its_labels_were_counted_otherwise(identity, tmp_path):
    job = identity(fit, llama())
    del job["format"]
    _, columns = job["data"]["training"]
    columns[-1][2] += 100  # the checksum of the counts

    def refusal(rows):
        path = tmp_path / "probe.json"
        path.write_text(json.dumps({"identity": json.dumps(job), "workers": 0, "gpus": 0}))
        with pytest.raises(SystemExit):
            fit(llama(), rows=rows)
        return json.loads(path.read_text())["problem"]

    assert "the data differ" in refusal(ROWS)
    del job["computation"]
    assert refusal(ROWS) is None
    assert "the data differ" in refusal(ROWS[::-1])
