"""Scripts in the manner of transformers' examples, for the stock classes or heturun's.

    python trainer_scripts.py --scenarios classification,causal --output_dir out

Each scenario trains a tiny model without dropout, and every rank writes what it has seen to SCENARIO/rank-N.pt. Where
the ranks' data differ, as they do without a seed, those of rank 0 are the ones that the stock class gets.
"""

import copy
import dataclasses
import os
import random
import signal
import sys
import time
from dataclasses import dataclass
from pathlib import Path

import huggingface_hub.constants
import numpy as np
import torch
import transformers
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import HfArgumentParser, Seq2SeqTrainingArguments, TrainerCallback, set_seed

import heturun
from pipeline.errors import UserError

WORDS = ["[PAD]", "[EOS]", "[UNK]", *(f"w{number}" for number in range(29))]
RANK = int(os.environ.get("RANK", 0))
WORLD_SIZE = int(os.environ.get("WORLD_SIZE", 1))
BATCH = 4


@dataclass
class ScriptArguments:
    scenarios: str = ""
    timeout: str = ""  # the name of one of heturun's flags


def tokenizer():
    words = Tokenizer(models.WordLevel({word: index for index, word in enumerate(WORDS)}, unk_token="[UNK]"))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    special = {"pad_token": "[PAD]", "eos_token": "[EOS]", "unk_token": "[UNK]"}
    return transformers.PreTrainedTokenizerFast(tokenizer_object=words, **special)


def sequences(count, seed):
    draw = random.Random(seed)
    return [[draw.randrange(3, len(WORDS)) for _ in range(draw.randrange(4, 11))] for _ in range(count)]


def text(ids):
    return " ".join(WORDS[each] for each in ids)


def bert(kind, **more):
    sizes = {"hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2, "intermediate_size": 32}
    plain = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0, "initializer_range": 0.2}
    return kind(transformers.BertConfig(vocab_size=len(WORDS), max_position_embeddings=32, **sizes, **plain, **more))


def llama(kind=transformers.LlamaForCausalLM, **more):
    sizes = {"hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2, "intermediate_size": 32}
    tokens = {"vocab_size": len(WORDS), "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 1}
    return kind(transformers.LlamaConfig(tie_word_embeddings=True, initializer_range=0.2, **sizes, **tokens, **more))


class Run:
    """The classes and arguments of one scenario. With `stock`, it has the global batch of so many pipelines."""

    def __init__(self, name, base, stock):
        self.folder = Path(base.output_dir, name)
        self._base = base
        self._stock = stock
        self.adapt = (lambda kind: kind) if stock else heturun.adapt_trainer
        self.Trainer = transformers.Trainer if stock else heturun.Trainer
        self.Seq2SeqTrainer = transformers.Seq2SeqTrainer if stock else heturun.Seq2SeqTrainer
        set_seed(base.seed)

    def arguments(self, kind=transformers.TrainingArguments, **more):
        values = {
            "output_dir": str(self.folder),
            "per_device_train_batch_size": BATCH * (self._stock or 1),
            "per_device_eval_batch_size": 5,
            "learning_rate": self._base.learning_rate,
            "seed": self._base.seed,
            "adam_epsilon": 1e-4,  # else rounding errors of gradients that are 0, as of a key's bias, become steps
            "logging_steps": 1,
            "save_strategy": "no",
            "disable_tqdm": True,
            "use_cpu": True,
            "bf16": False,
        }
        return kind(**values | more)

    def finish(self, trainer, result, **seen):
        trainer.save_model()
        trainer.log_metrics("train", result.metrics)
        trainer.save_metrics("train", result.metrics)
        trainer.save_state()
        trainer.create_model_card(**({} if hasattr(trainer, "_tag_names") else {"tasks": "text-generation"}))
        best = trainer.state.best_model_checkpoint
        state = {"log": trainer.state.log_history, "steps": trainer.state.global_step, "best": best and Path(best).name}
        self.write(**state, best_metric=trainer.state.best_metric, is_main=trainer.is_world_process_zero(), **seen)

    def write(self, **seen):
        torch.save(seen, self.folder / f"rank-{RANK}.pt")


def classification(run):
    """Early stopping, the best checkpoint, a last batch of one sample, and predictions without labels."""

    def rows(count, seed):
        return [{"input_ids": ids, "label": ids[0] % 3, "idx": 0} for ids in sequences(count, seed)]

    def accuracy(found):
        return {"accuracy": float((found.predictions.argmax(-1) == found.label_ids).mean())}

    every = {"eval_strategy": "steps", "save_strategy": "steps", "eval_steps": 2, "save_steps": 2, "warmup_steps": 0.1}
    args = run.arguments(**every, num_train_epochs=20, load_best_model_at_end=True, save_total_limit=2)
    trainer = run.Trainer(
        model=bert(transformers.BertForSequenceClassification, num_labels=3),
        args=args,
        train_dataset=rows(17, 0),
        eval_dataset=rows(11, 1),
        processing_class=tokenizer(),
        compute_metrics=accuracy,
        callbacks=[transformers.EarlyStoppingCallback(2, 0.01)],
    )
    result = trainer.train()
    unlabelled = [{"input_ids": ids} for ids in sequences(7, 2)]
    run.finish(trainer, result, metrics=trainer.evaluate(), predictions=trainer.predict(unlabelled).predictions)


def tagging(run):
    """Token classification with class weights in `compute_loss`, grouped by length, evaluated before it trains."""

    class Weighted(run.Trainer):
        def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
            labels = inputs.pop("labels")
            outputs = model(**inputs)
            criterion = torch.nn.CrossEntropyLoss(weight=torch.tensor([1.0, 5.0, 0.3]))
            loss = criterion(outputs.logits.view(-1, 3), labels.view(-1))
            return (loss, outputs) if return_outputs else loss

    def rows(count, seed):
        tags = [[-100 if each % 5 == 0 else each % 3 for each in ids] for ids in sequences(count, seed)]
        return [{"input_ids": ids, "labels": own, "ner_tags": own} for ids, own in zip(sequences(count, seed), tags)]  # noqa: B905

    trainer = Weighted(
        model=bert(transformers.BertForTokenClassification, num_labels=3),
        args=run.arguments(
            num_train_epochs=2,
            gradient_accumulation_steps=2,
            train_sampling_strategy="group_by_length",
            max_grad_norm=0,
        ),
        train_dataset=rows(22, 0),
        eval_dataset=rows(7, 1),
        data_collator=transformers.DataCollatorForTokenClassification(tokenizer()),
    )
    before = trainer.evaluate()
    result = trainer.train()
    run.finish(trainer, result, metrics=before, predictions=trainer.predict(rows(7, 2)).predictions)


class Sample(TrainerCallback):
    def __init__(self):
        self.generated = []

    def on_evaluate(self, args, state, control, model, **_):
        self.generated.append(model.generate(torch.tensor([[5, 6, 7]]), max_new_tokens=4, do_sample=False).tolist())


def causal_trainer(run, callbacks=(), **more):
    words = tokenizer()
    return run.Trainer(
        model=llama(),
        args=run.arguments(**{"num_train_epochs": 2, "gradient_accumulation_steps": 2, "weight_decay": 0.1} | more),
        train_dataset=[{"input_ids": ids} for ids in sequences(37, 0)],
        eval_dataset=[{"input_ids": ids} for ids in sequences(6, 1)],
        data_collator=transformers.DataCollatorForLanguageModeling(words, mlm=False),
        preprocess_logits_for_metrics=lambda logits, labels: logits.argmax(-1),
        compute_metrics=lambda found: {"hits": int((found.predictions[:, :-1] == found.label_ids[:, 1:]).sum())},
        callbacks=list(callbacks),
    )


def causal(run):
    """Accumulation and tied weights; a second trainer resumes in the middle of an epoch, and generates."""
    causal_trainer(run, save_strategy="steps", save_steps=2).train()
    sample = Sample()
    trainer = causal_trainer(run, [sample], eval_strategy="epoch")
    result = trainer.train(resume_from_checkpoint=str(run.folder / "checkpoint-2"))
    trainer.model.save_pretrained(run.folder / "by-the-model")
    run.finish(trainer, result, generated=sample.generated)


def summarisation(run):
    """`predict_with_generate` with beams, and label smoothing."""
    sizes = {"d_model": 16, "d_kv": 8, "d_ff": 32, "num_layers": 2, "num_heads": 2, "dropout_rate": 0.0}
    config = transformers.T5Config(vocab_size=len(WORDS), decoder_start_token_id=0, **sizes)
    model = transformers.T5ForConditionalGeneration(config)
    words = tokenizer()

    def rows(count, seed):
        return [{"input_ids": ids, "labels": [*ids[::2], 1]} for ids in sequences(count, seed)]

    options = {"predict_with_generate": True, "generation_max_length": 5, "label_smoothing_factor": 0.1}
    trainer = run.Seq2SeqTrainer(
        model=model,
        args=run.arguments(Seq2SeqTrainingArguments, max_steps=3, **options),
        train_dataset=rows(20, 0),
        eval_dataset=rows(7, 1),
        processing_class=words,
        data_collator=transformers.DataCollatorForSeq2Seq(words, model=model),
        compute_metrics=lambda found: {"length": float(np.count_nonzero(found.predictions, axis=1).mean())},
    )
    result = trainer.train()
    predicted = trainer.predict(rows(6, 2), max_length=6, num_beams=2)
    run.finish(trainer, result, metrics=trainer.evaluate(), predictions=predicted.predictions)


def _of_trl(run, name, model, rows, **more):
    import peft
    import trl

    import datasets

    datasets.disable_progress_bars()
    kind = "SEQ_CLS" if name == "Reward" else "CAUSAL_LM"
    trainer = run.adapt(getattr(trl, f"{name}Trainer"))(
        model=model,
        args=run.arguments(getattr(trl, f"{name}Config"), max_steps=3, eval_strategy="steps", eval_steps=1, **more),
        train_dataset=datasets.Dataset.from_list(rows[:-5]),
        eval_dataset=datasets.Dataset.from_list(rows[-5:]),
        processing_class=tokenizer(),
        peft_config=peft.LoraConfig(r=2, target_modules=["q_proj", "v_proj"], task_type=kind),
    )
    run.finish(trainer, trainer.train())


def sft(run):
    """TRL's SFTTrainer with LoRA and, by its default, activation checkpointing; the worst adapter is loaded."""
    best = {"save_strategy": "steps", "save_steps": 1, "load_best_model_at_end": True, "greater_is_better": True}
    rows = [{"text": text(ids)} for ids in sequences(35, 0)]
    _of_trl(run, "SFT", llama(), rows, gradient_accumulation_steps=2, **best)


def packed(run):
    """The same on batches of one row, which have to be collated again for each micro-batch."""
    _of_trl(run, "SFT", llama(), [{"text": text(ids)} for ids in sequences(35, 0)], padding_free=True, max_length=None)


def _pairs():
    answers = zip(sequences(29, 0), sequences(29, 1), strict=True)
    return [{"prompt": text(one[:2]) + " ", "chosen": text(one[2:]), "rejected": text(other)} for one, other in answers]


def dpo(run):
    """The best checkpoint is chosen by a metric that TRL's `log` adds; the epoch's last update has one batch."""
    best = {"save_strategy": "steps", "save_steps": 1, "metric_for_best_model": "eval_rewards/margins"}
    _of_trl(run, "DPO", llama(), _pairs(), gradient_accumulation_steps=2, load_best_model_at_end=True, **best)


def reward(run):
    """Minima and maxima are those of each batch, and the last batch leaves a second pipeline idle."""
    model = llama(transformers.LlamaForSequenceClassification, num_labels=1)
    _of_trl(run, "Reward", model, _pairs()[:22], gradient_accumulation_steps=2)


def shuffled_pairs(run):
    """Each rank has its own order of the training data."""
    rows = _pairs()
    model = llama(transformers.LlamaForSequenceClassification, num_labels=1)
    _of_trl(run, "Reward", model, _in_own_order(rows[:-5]) + rows[-5:])


def _in_own_order(rows):
    return random.Random(RANK).sample(rows, len(rows))


def _labelled(count, seed):
    return [{"input_ids": ids, "label": ids[0] % 3} for ids in sequences(count, seed)]


def _classifier(run, rows, *, kind=None, arguments=(), **more):
    return (kind or run.Trainer)(
        model=bert(transformers.BertForSequenceClassification, num_labels=3),
        args=run.arguments(**{"max_steps": 3, **dict(arguments)}),
        train_dataset=rows,
        processing_class=tokenizer(),
        **more,
    )


def unseeded_split(run):
    """Each rank has its own samples to train and to evaluate on, and other numbers of them to predict."""
    rows = _in_own_order(_labelled(31, 0))
    trainer = _classifier(
        run,
        rows[:24],
        arguments={"include_for_metrics": ["inputs"], "include_num_input_tokens_seen": "non_padding"},
        compute_metrics=lambda found: {"tokens": int(found.inputs[:, 0] @ found.label_ids)},
    )
    result = trainer.train()
    metrics = trainer.evaluate(rows[24 - 4 * RANK :])
    run.finish(trainer, result, metrics=metrics, predictions=trainer.predict(rows[: 8 - 4 * bool(RANK)]).predictions)


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


def shuffled_stream(run):
    arguments = {"accelerator_config": {"dispatch_batches": False}}
    trainer = _classifier(run, Stream(_in_own_order(_labelled(20, 0))), arguments=arguments)
    run.finish(trainer, trainer.train())


def _outcome(trainer):
    """Train, and return the refusal, if any, and the steps that were made."""
    try:
        trainer.train()
    except UserError as error:
        return str(error), trainer.state.global_step
    return None, trainer.state.global_step


class Shifted(list):
    """Rows whose tokens are shifted at random."""

    def __getitem__(self, index):
        row = super().__getitem__(index)
        return row | {"input_ids": torch.as_tensor(row["input_ids"]).roll(int(torch.randint(99, ()))).tolist()}


def divided(run):
    """One trainer gets the data divided by rank, in several ways."""
    from datasets.distributed import split_dataset_by_node

    import datasets

    rows = _labelled(16 * WORLD_SIZE, 0)
    table = datasets.Dataset.from_list(rows)
    shares = {
        "stream": split_dataset_by_node(table.to_iterable_dataset(), RANK, WORLD_SIZE),
        "table": split_dataset_by_node(table, RANK, WORLD_SIZE),
        "shuffled table": table.shuffle(seed=0).shard(WORLD_SIZE, RANK),
        "every n-th row": table.shard(WORLD_SIZE, RANK, contiguous=False),
        "subset": torch.utils.data.Subset(rows, range(RANK, len(rows), WORLD_SIZE)),
        "unequal epochs": rows[: 8 * (RANK + 1)],
        "list": rows[RANK::WORLD_SIZE],
        "mapped": table.shard(WORLD_SIZE, RANK).map(lambda row: row),
    }
    trainer = _classifier(run, rows)
    outcomes = {}
    for name, share in shares.items():
        trainer.train_dataset = share
        outcomes[name] = _outcome(trainer)
    trainer.train_dataset = rows
    trainer._get_train_sampler = lambda data: torch.utils.data.DistributedSampler(data, WORLD_SIZE, RANK)
    outcomes["sampler"] = _outcome(trainer)
    del trainer._get_train_sampler
    trainer.train_dataset = Shifted(rows[RANK::WORLD_SIZE])
    outcomes["random"] = _outcome(trainer)
    run.write(**outcomes)


class GradientSums(TrainerCallback):
    def __init__(self):
        self.sums = []

    def on_optimizer_step(self, args, state, control, model, **_):
        gradients = [parameter.grad for parameter in model.parameters() if parameter.grad is not None]
        self.sums.append([float(gradient.abs().sum()) for gradient in gradients])


def gradients(run):
    """One callback uses `on_optimizer_step` without reading gradients, and in a second run another reads them."""
    devices = []

    class Harmless(TrainerCallback):
        def on_optimizer_step(self, args, state, control, model, **_):
            devices.append(str(model.device))
            model.zero_grad()

    trainer = _classifier(run, _labelled(24, 0), arguments={"optim": "sgd"}, callbacks=[Harmless()])
    trainer.train()
    trainer.remove_callback(Harmless)
    reader = GradientSums()
    trainer.add_callback(reader)
    refusal, _ = _outcome(trainer)
    run.write(devices=devices, refusal=refusal, sums=reader.sums)


def main_metric(run):
    """A library's subclass without a constructor scores on the main rank alone, which decides on rate and stopping."""

    class Scored(transformers.Trainer):
        def evaluate(self, *more, **named):
            metrics = self.predict(self.eval_dataset, metric_key_prefix="eval").metrics
            metrics["eval_score"] = 0.0
            if self.args.should_save:
                metrics["eval_score"] = np.float64([0, 1, 2, 3, 2, 1][self.state.global_step])
                metrics["eval_count"] = np.int64(7)
            self.control = self.callback_handler.on_evaluate(self.args, self.state, self.control, metrics)
            return metrics

    arguments = {"max_steps": 9, "eval_strategy": "steps", "save_strategy": "steps", "eval_steps": 1, "save_steps": 1}
    arguments |= {"load_best_model_at_end": True, "metric_for_best_model": "score"}
    arguments |= {"lr_scheduler_type": "reduce_lr_on_plateau", "lr_scheduler_kwargs": {"mode": "max", "patience": 0}}
    trainer = _classifier(
        run,
        _labelled(24, 0),
        kind=run.adapt(Scored),
        arguments=arguments,
        eval_dataset=_labelled(4, 1),
        callbacks=[transformers.EarlyStoppingCallback(2)],
    )
    result = trainer.train()
    run.finish(trainer, result, metrics=trainer.evaluate())


def anchored(run):
    """A mean over labels plus a mean over samples, the divergence from the first weights, which starts at zero."""
    model = llama()
    start = copy.deepcopy(model)

    class Anchored(run.Trainer):
        def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
            outputs = model(**inputs)
            with torch.no_grad():
                target = start(**inputs).logits.softmax(-1)
            divergence = torch.nn.functional.kl_div(outputs.logits.log_softmax(-1), target, reduction="batchmean")
            return outputs.loss + divergence

    trainer = Anchored(
        model=model,
        args=run.arguments(max_steps=3),
        train_dataset=[{"input_ids": ids} for ids in sequences(24, 0)],
        data_collator=transformers.DataCollatorForLanguageModeling(tokenizer(), mlm=False),
    )
    run.finish(trainer, trainer.train())


class At(TrainerCallback):
    """Does something on one rank, at the end of one step."""

    def __init__(self, rank, step, action):
        self._when = (rank, step)
        self._action = action

    def on_step_end(self, args, state, control, model, **_):
        if self._when == (RANK, state.global_step):
            self._action(control, model)


def one_rank(run):
    """Only one rank asks to stop, after another has generated alone."""
    errors = []

    def generate(control, model):
        try:
            model.generate(torch.tensor([[5]]), max_new_tokens=1)
        except Exception as error:
            errors.append(str(error))

    stop = At(1, 2, lambda control, model: setattr(control, "should_training_stop", True))
    trainer = causal_trainer(run, [At(0, 1, generate), stop])
    run.finish(trainer, trainer.train(), errors=errors)


def local_sgd(run):
    """Plain SGD, which with an average after every step equals all-reduce if the batches have equally many labels."""
    trainer = run.Trainer(
        model=bert(transformers.BertForSequenceClassification, num_labels=3),
        args=run.arguments(optim="sgd", max_grad_norm=0, max_steps=5, eval_strategy="steps", eval_steps=2),
        train_dataset=[{"input_ids": ids, "label": ids[0] % 3} for ids in sequences(24, 0)],
        eval_dataset=[{"input_ids": ids, "label": ids[0] % 3} for ids in sequences(5, 1)],
        processing_class=tokenizer(),
    )
    run.finish(trainer, trainer.train())


def lost(run):
    """The first pipeline, which has the main rank, is killed."""
    kill = At(0, 3, lambda *_: os.kill(os.getpid(), signal.SIGKILL))
    trainer = causal_trainer(run, [kill], eval_strategy="epoch", save_strategy="epoch", num_train_epochs=3)
    run.finish(trainer, trainer.train())


def preempted(run):
    """One rank gets SIGTERM, unless there is a checkpoint to resume from."""
    last = transformers.trainer_utils.get_last_checkpoint(run.folder) if run.folder.is_dir() else None
    terminate = At(1, 2, lambda *_: os.kill(os.getpid(), signal.SIGTERM))
    trainer = causal_trainer(run, [terminate])
    run.finish(trainer, trainer.train(resume_from_checkpoint=last))


def main():
    os.environ["CI"], huggingface_hub.constants.HF_HUB_OFFLINE = "1", True  # TRL would send telemetry
    own, base = HfArgumentParser((ScriptArguments, transformers.TrainingArguments)).parse_args_into_dataclasses()
    marker = Path(base.output_dir, "prepared")
    with base.main_process_first(desc="preparing"):
        if base.process_index == 0:
            time.sleep(0.2)
            marker.parent.mkdir(exist_ok=True)
            marker.write_text(f"{dataclasses.asdict(own)} {sys.argv[1:]}")
        assert marker.exists()
    for name in own.scenarios.split(","):
        if RANK == 0:
            print(f"scenario {name}", file=sys.stderr, flush=True)  # heads its warnings
        globals()[name](Run(name, base, stock=0))


if __name__ == "__main__":
    main()
