"""Texts in `fit` and `Pipeline`: padding with a tokenizer, and the errors for data that do not fit the model.

The references run one sample at a time, so they pad nothing.
"""

import pytest
import torch
import transformers as hf
from torch.testing import assert_close

import heturun
from pipeline.errors import UserError
from pipeline.loading.collate import Collator
from pipeline.loading.user_batches import prepare_data
from tests.helpers.tiny_llama import train_threads
from tests.helpers.tiny_tokenizer import tiny_tokenizer

TEXTS = [[2 + (start + n) % 3 for n in range(length)] for start, length in enumerate((3, 7, 4, 4, 2, 6, 5, 3))]
RATE = 0.5


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def tokenizer(**attributes):
    result = tiny_tokenizer()
    for name, value in attributes.items():
        setattr(result, name, value)
    return result


def bert(kind=hf.BertForSequenceClassification, **options):
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 2, "num_attention_heads": 2}
    return kind(
        hf.BertConfig(vocab_size=5, hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0, **sizes, **options)
    )


def gpt2(kind=hf.GPT2LMHeadModel, **options):
    torch.manual_seed(0)
    no_dropout = {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0}
    return kind(hf.GPT2Config(vocab_size=5, n_embd=8, n_layer=2, n_head=2, **no_dropout, **options))


def t5():
    torch.manual_seed(0)
    sizes = {"d_model": 8, "d_kv": 4, "d_ff": 8, "num_layers": 1, "num_heads": 2}
    return hf.T5ForConditionalGeneration(hf.T5Config(vocab_size=5, dropout_rate=0.0, decoder_start_token_id=0, **sizes))


def rows_of(label):
    return [{"input_ids": ids, "labels": label(ids)} for ids in TEXTS]


CLASSES = rows_of(lambda ids: len(ids) % 2)
TOKENS = rows_of(list)
TASKS = {  # name -> the model, its samples, what a sample's loss is a mean of, the tokenizer's attributes
    "classes": (bert, CLASSES, lambda labels: 1, {}),
    "several classes": (bert, rows_of(lambda ids: [1.0, len(ids) % 2.0]), lambda labels: 1, {}),
    "tags": (lambda: bert(hf.BertForTokenClassification), rows_of(lambda ids: [n % 2 for n in ids]), len, {}),
    "left": (gpt2, TOKENS, lambda labels: len(labels) - 1, {"padding_side": "left"}),
    "no pad token": (gpt2, TOKENS, lambda labels: len(labels) - 1, {"pad_token": None, "eos_token": "c"}),
    "other pad token": (lambda: gpt2(hf.GPT2ForSequenceClassification, pad_token_id=0), CLASSES, lambda labels: 1, {}),
    "seq2seq": (t5, rows_of(lambda ids: [3] * (8 - len(ids))), len, {}),
}


def alone(model, row):
    return model(**{name: torch.tensor([value]) for name, value in row.items()})


def mean_loss(model, rows, count):
    total = sum(alone(model, row).loss * count(row["labels"]) for row in rows)
    return total / sum(count(row["labels"]) for row in rows)


def after_a_plain_step(model, rows, count):
    mean_loss(model, rows, count).backward()
    torch.optim.SGD(model.parameters(), RATE).step()
    return model


def fit(model, rows, **options):
    return heturun.fit(model, rows, optimizer=torch.optim.SGD(model.parameters(), RATE), device="cpu", **options)


@pytest.mark.parametrize("task", TASKS)
def test_padded_texts_train_and_validate_as_they_do_alone(task):
    build, rows, count, attributes = TASKS[task]
    plain = after_a_plain_step(build(), rows, count)
    result = fit(build(), rows, val=rows[:5], processing_class=tokenizer(**attributes), microbatches=2)
    assert_close(result.model.state_dict(), plain.state_dict(), atol=1e-5, rtol=0)
    assert result.val_loss == pytest.approx(mean_loss(plain, rows[:5], count).item(), abs=1e-4)


@pytest.mark.parametrize("first", [0, 2], ids=["traced with padding", "traced without"])
def test_stages_take_batches_with_and_without_padding(first):
    build, rows, count, _ = TASKS["left"]
    rows = rows[first:] + rows[:first]
    plain = after_a_plain_step(build(), rows, count).state_dict()
    sgd = {"optimizer": "sgd", "learning_rate": RATE, "momentum": 0, "weight_decay": 0}
    # Validation keeps the order, so one of its micro-batches has two texts of one length.
    (weights,) = train_threads(build(), rows, val=rows, stages=2, processing_class=tokenizer(), microbatches=4, **sgd)
    assert weights.keys() >= plain.keys() - {"lm_head.weight"}
    assert_close(weights, {name: plain[name] for name in weights}, atol=1e-5, rtol=0)


def test_predictions_are_those_of_single_texts():
    unlabelled = [{"input_ids": ids} for ids in TEXTS]
    result = fit(bert(), CLASSES, test=unlabelled, processing_class=tokenizer())
    expected = torch.cat([alone(result.model, row).logits for row in unlabelled])
    assert_close(torch.from_numpy(result.predictions), expected)


def test_a_loop_of_the_users_gets_padded_batches():
    build, rows, count, _ = TASKS["left"]
    model = build()
    optimizer = torch.optim.SGD(model.parameters(), RATE)
    with heturun.Pipeline(model, optimizer, processing_class=tokenizer(), device="cpu") as pipe:
        for batch in pipe.batches(rows):
            pipe.step(batch)
        loss = pipe.evaluate(rows)
    assert loss == pytest.approx(mean_loss(after_a_plain_step(build(), rows, count), rows, count).item(), abs=1e-4)


@pytest.mark.parametrize("side", ["left", "right"])
def test_a_loss_of_the_users_gets_the_batch_of_transformers_collator(side):
    encoder = tokenizer(padding_side=side)
    encodings = [encoder(text, return_token_type_ids=True, return_special_tokens_mask=True) for text in ("a", "b c a")]
    rows = [{**encoding, "labels": encoding["input_ids"]} for encoding in encodings]
    batch = Collator(None, processing_class=encoder)(rows, [0, 1])
    assert_close(batch, dict(hf.DataCollatorForTokenClassification(encoder)(rows)))


def test_a_decoders_targets_are_padded_on_the_right():
    rows = [{"input_ids": [2, 3, 4], "labels": labels} for labels in ([], [2], [3, 4])]
    batch = Collator(None, processing_class=tokenizer(padding_side="left"))(rows, [0, 1, 2])
    assert_close(batch["labels"], torch.tensor([[-100, -100], [2, -100], [3, 4]]))


def test_unused_columns_that_cannot_be_stacked_are_left_out():
    source = {"text": "a", "messages": [{"role": "user"}]}
    rows = [{**row, **source, "ner_tags": row["input_ids"][1:]} for row in TOKENS[:2]]
    batch = Collator(None, gpt2(), processing_class=tokenizer())(rows, [0, 1])
    assert set(batch) == {"input_ids", "attention_mask", "labels"}


def test_a_tokenizer_changes_nothing_where_no_padding_is_needed():
    rows = [{**row, "weight": 2.0} for row in TOKENS[2:4]]
    batch = Collator(None, gpt2(), processing_class=tokenizer(pad_token=None))(rows, [0, 1])
    assert_close(batch, {name: torch.tensor([row[name] for row in rows]) for name in rows[0]})
    assert prepare_data(bert(), CLASSES, processing_class=tokenizer(), microbatch_size=1).needs_single_samples


NAMED = [{"input_ids": ids, "label": "bug"} for ids in TEXTS]
NOT_ENCODED = [{"id": 1, "body": "a b", "label": 0}] * 8
PADDING_COLLATOR = {"collate": hf.DataCollatorWithPadding(tokenizer())}
NUMBER_THE_CLASSES = r"text columns are ignored \(label\).*class_encode_column\('label'\)"
ENCODE = r"text \(body\), but no input_ids.*tokenizer\(row\['body'\]"
MISTAKES = {
    "text labels": (bert, NAMED, {}, NUMBER_THE_CLASSES),
    "text labels, collator": (bert, NAMED, PADDING_COLLATOR, NUMBER_THE_CLASSES),
    "text labels in val": (bert, CLASSES, {"val": NAMED}, NUMBER_THE_CLASSES),
    "text in another column": (
        bert,
        [{"input_ids": [2], "topic": "bug"}] * 8,
        {},
        r"\(topic\); add a numeric `labels`",
    ),
    "not encoded": (bert, NOT_ENCODED, {}, ENCODE),
    "not encoded, collator": (bert, NOT_ENCODED, PADDING_COLLATOR, ENCODE),
    "test not encoded": (bert, CLASSES, {"test": [{"body": "a"}]}, ENCODE),
    "bare texts": (gpt2, ["a b"] * 8, {}, "sample 0 is text .* tokenizer"),
    "too few classes": (bert, [*CLASSES * 9, {"input_ids": [2], "labels": 2}], {}, "label 2 .* num_labels=2"),
    "negative class": (bert, rows_of(lambda ids: -1), {}, "label -1 .* -100"),
    "tokenizer as collate": (bert, CLASSES, {"collate": tokenizer()}, "collate is a tokenizer.*processing_class="),
    "collator for classes": (gpt2, TOKENS, PADDING_COLLATOR, "labels that differ in length.*processing_class="),
    "no tokenizer": (gpt2, TOKENS, {"processing_class": None}, "has shape .*processing_class=tokenizer"),
    "no token to pad with": (gpt2, TOKENS, {"processing_class": tokenizer(pad_token=None)}, "set tokenizer.pad_token"),
    "collator without pad token": (
        bert,
        CLASSES,
        {"collate": hf.DataCollatorWithPadding(tokenizer(pad_token=None))},
        "set tokenizer.pad_token",
    ),
    "model without pad token": (lambda: gpt2(hf.GPT2ForSequenceClassification), CLASSES, {}, "set model.config.pad_"),
    "labels of the answer alone": (gpt2, rows_of(lambda ids: ids[1:]), {}, "3 input_ids, but 2 values in labels"),
    "a regression per token": (gpt2, rows_of(lambda ids: [0.5] * len(ids)), {}, r"\['labels'\] has shape .*collate="),
    "a loss without a mask": (gpt2, TOKENS, {"loss": lambda model, batch: model(**batch).loss}, "attention_mask"),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_mistake_gets_its_cause_and_remedy(mistake):
    build, rows, options, message = MISTAKES[mistake]
    with pytest.raises(UserError, match=message):
        fit(build(), rows, **{"processing_class": tokenizer(), **options})


def test_a_data_frame_gets_a_remedy_that_works():
    frame = pytest.importorskip("pandas").DataFrame(CLASSES)
    with pytest.raises(UserError, match=r"val is a pandas DataFrame.*val.to_dict\('records'\)"):
        fit(bert(), CLASSES, val=frame, processing_class=tokenizer())
    assert fit(bert(), frame.to_dict("records"), processing_class=tokenizer()).steps == 1


def test_a_replaced_head_may_have_more_classes_than_the_config():
    model = bert()
    model.classifier = torch.nn.Linear(8, 3)
    model.num_labels = 3
    assert fit(model, rows_of(lambda ids: 2), processing_class=tokenizer()).steps == 1


def test_a_model_that_needs_no_labels_trains_beside_text_labels():
    class Autoencoder(torch.nn.Linear):
        def forward(self, x):
            return {"loss": (super().forward(x) - x).square().mean()}

    assert fit(Autoencoder(2, 2), [{"x": [1.0, 2.0], "label": "bug"}] * 8).steps == 1
