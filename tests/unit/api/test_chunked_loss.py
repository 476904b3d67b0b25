"""--chunked-loss trains as a plain loop does, without whole logits; where it cannot, it says why."""

import re

import peft
import pytest
import torch
import torch.nn.functional as F
import transformers
from torch import nn

import heturun
from pipeline.errors import UserError
from pipeline.models.chunked_loss import token_losses
from pipeline.models.replay.deferred_logits import deferring_logits
from tests.helpers.log_capture import logged_lines
from tests.helpers.tiny_llama import IDS, VOCABULARY, llama, plain_training, train_threads

LABELS = IDS.masked_fill(IDS % 3 == 0, -100).index_fill(0, torch.tensor([2, 3]), -100)  # one micro-batch has none
BATCH = {"input_ids": IDS, "labels": LABELS}
SGD = {"optimizer": "sgd", "momentum": 0, "learning_rate": 0.5, "epochs": 2, "batch_size": 8, "microbatches": 1}


@pytest.fixture(autouse=True)
def tokens_with_logits(tmp_path, monkeypatch):
    """The number of tokens in each result of a linear layer that is as wide as the vocabulary."""
    found = [0]
    linear = F.linear

    def spy(*args, **kwargs):
        result = linear(*args, **kwargs)
        found.extend([result.numel() // VOCABULARY] if result.shape[-1] == VOCABULARY else [])
        return result

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(F, "linear", spy)
    yield found


def trained_plainly(build, **more):
    model = build()
    return plain_training(model, torch.optim.SGD(model.parameters(), 0.5), 2, BATCH, **more)


def assert_close(weights, model, tolerance=1e-5):
    expected = model.state_dict()
    for name, value in weights.items():
        torch.testing.assert_close(value, expected[name], rtol=0, atol=tolerance)


def with_lora(*targets):
    return peft.get_peft_model(llama(), peft.LoraConfig(r=2, target_modules=list(targets)))


def tied():
    return llama(tie_word_embeddings=True)


@pytest.mark.parametrize(
    ("build", "options"),
    [
        (tied, {"batch_size": 4, "accumulate": 2, "microbatches": 2}),
        (lambda: with_lora("q_proj"), {"recompute": True}),
        (llama, {"amp": "bf16"}),
    ],
)
def test_one_stage_trains_and_validates_as_a_plain_loop_without_whole_logits(build, options, tokens_with_logits):
    model = build()
    result = heturun.fit(model, BATCH, val=BATCH, chunked_loss=True, **SGD | options)
    assert max(tokens_with_logits) <= IDS.numel() // 8
    expected = trained_plainly(build)
    tolerance = 1e-2 if "amp" in options else 1e-5
    assert_close(model.state_dict(), expected, tolerance)
    assert result.val_losses[-1] == pytest.approx(expected(**BATCH).loss.item(), abs=tolerance)
    assert type(model(**BATCH).logits) is torch.Tensor and "forward" not in vars(model.get_output_embeddings())


@pytest.mark.parametrize("options", [{"pipeline": "1f1b"}, {"pipeline": "zb-h1", "partition": "4,1"}])
def test_two_stages_with_tied_embeddings_equal_a_plain_loop(options, tokens_with_logits):
    options = SGD | {"microbatches": 4, "chunked_loss": "on", **options}
    (weights,) = train_threads(tied(), BATCH, stages=2, val=BATCH, **options)
    assert max(tokens_with_logits) <= 3
    assert_close(weights, trained_plainly(tied))


def hooked():
    model = llama()
    model.lm_head.register_forward_hook(lambda module, args, output: output * 2)
    return model


def soft_capped():
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_attention_heads": 2, "num_key_value_heads": 2}
    config = transformers.Gemma2Config(vocab_size=VOCABULARY, num_hidden_layers=1, head_dim=8, **sizes)
    return transformers.Gemma2ForCausalLM(config)


def with_accuracy(model, batch):
    output = model(**batch)
    return output.loss, {"accuracy": (output.logits.argmax(-1) == batch["labels"]).float().mean()}


def keeping_logits(model, batch):
    model.newest = model(**batch)
    return model.newest.loss


@pytest.mark.parametrize(
    ("build", "loss", "reason"),
    [
        (hooked, None, "the head lm_head has hooks"),
        (lambda: with_lora("lm_head"), None, "lm_head is a peft.tuners.lora.layer.Linear"),
        (soft_capped, None, "reads the logits at .*modeling_gemma2.py"),
        (llama, with_accuracy, "`argmax` reads the logits at .*test_chunked_loss.py"),
        (llama, keeping_logits, "kept after the forward"),
    ],
)
def test_a_model_whose_logits_are_read_trains_as_before_and_is_told_why(build, loss, reason):
    model = build()
    with logged_lines() as lines:
        heturun.fit(model, BATCH, loss=loss, chunked_loss=True, **SGD)
    (warning,) = [line for line in lines if "--chunked-loss has no effect" in line]
    assert re.search(reason, warning)
    assert_close(model.state_dict(), trained_plainly(build))


@pytest.mark.parametrize(
    ("option", "memory", "chunks"), [("auto", 1000, True), ("auto", 2**40, False), (False, 1, False)]
)
def test_without_the_option_only_large_logits_are_chunked(option, memory, chunks, monkeypatch, tokens_with_logits):
    monkeypatch.setattr("pipeline.train.choices.chunked_loss.device_memory", lambda device: memory)
    heturun.fit(llama(), BATCH, chunked_loss=option, **SGD)
    assert (max(tokens_with_logits) < IDS.numel()) == chunks


def scaled_in_place(logits):
    flat = logits.view(-1, VOCABULARY)
    logits /= 2
    return F.cross_entropy(flat, LABELS.flatten())


@pytest.mark.parametrize(
    ("loss", "is_chunked"),
    [
        (lambda x: F.cross_entropy(x[..., :-1, :].contiguous().view(-1, VOCABULARY), LABELS[:, 1:].flatten()), True),
        (lambda x: nn.CrossEntropyLoss(label_smoothing=0.1)(x[:, 1:].transpose(1, 2), LABELS[:, 1:]), True),
        (lambda x: F.cross_entropy(x.permute(0, 2, 1), IDS, reduction="none", ignore_index=5)[1].sum(), True),
        (lambda x: F.cross_entropy(x[LABELS > 0].float(), LABELS[LABELS > 0], reduction="sum"), True),
        (lambda x: F.cross_entropy(x[..., :50].flatten(0, 1), IDS.flatten() % 50), False),
        (lambda x: F.cross_entropy(x[:, :, 1], IDS[:, 0] % 10), False),
        (lambda x: F.cross_entropy(x, torch.ones(8, VOCABULARY, dtype=torch.long)), False),  # over the positions
        (lambda x: F.cross_entropy(x.flatten(0, 1), IDS.flatten(), torch.arange(float(VOCABULARY))), False),
        (lambda x: F.cross_entropy(x.flatten(0, 1), IDS.flatten()) + x.logsumexp(-1).square().mean(), False),
        (scaled_in_place, False),
    ],
)
def test_deferred_logits_give_the_loss_and_gradients_of_real_ones(loss, is_chunked):
    torch.manual_seed(0)
    head = nn.Linear(6, VOCABULARY)
    hidden = torch.randn(8, 10, 6, requires_grad=True)
    expected = loss(head(hidden))
    with deferring_logits(head) as uses:
        found = loss(head(hidden))
    assert (not uses.whole) == is_chunked
    inputs = (hidden, *head.parameters())
    torch.testing.assert_close(
        (found, torch.autograd.grad(found, inputs)), (expected, torch.autograd.grad(expected, inputs))
    )


def test_a_gradient_that_bypasses_the_real_logits_is_an_error():
    class Doubled(torch.autograd.Function):
        forward = backward = staticmethod(lambda ctx, x: x * 2)

    head = nn.Linear(6, VOCABULARY)
    with deferring_logits(head), pytest.raises(UserError, match="--chunked-loss off"):
        Doubled.apply(head(torch.ones(2, 6))).sum().backward()


@pytest.mark.parametrize(("dtype", "tolerance"), [(torch.float32, 1e-5), (torch.bfloat16, 5e-2)])
def test_without_torchs_function_the_chunks_give_the_same(dtype, tolerance, monkeypatch):
    monkeypatch.setattr("pipeline.models.chunked_loss._torch_has_it", lambda: False)
    monkeypatch.delattr(F, "linear_cross_entropy", raising=False)
    torch.manual_seed(0)
    inputs = [torch.randn(shape, dtype=dtype, requires_grad=True) for shape in ((77, 6), (VOCABULARY, 6), VOCABULARY)]
    labels = LABELS.flatten()[:77]
    scale = torch.rand(77)
    found = token_losses(*inputs, labels, ignore_index=-100, label_smoothing=0.0)
    expected = F.cross_entropy(F.linear(*inputs).float(), labels, reduction="none")
    results = [(each, torch.autograd.grad(each, inputs, scale)) for each in (found, expected)]
    torch.testing.assert_close(*results, rtol=tolerance, atol=tolerance)
