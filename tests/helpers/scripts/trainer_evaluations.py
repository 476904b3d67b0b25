"""Evaluations and DPO, for the stock classes or heturun's; see `trainer_scripts.py`.

    python trainer_evaluations.py OUTPUT_DIR SCENARIO...

Each scenario returns what has to equal the stock class's. Beside that, every rank writes what its layers have seen.
"""

import copy
import os
import sys
import traceback
from contextlib import contextmanager
from types import SimpleNamespace
from unittest import mock

import huggingface_hub.constants
import numpy as np
import torch
import torch.distributed as dist
import torch.nn.functional as F
import transformers

from pipeline.cluster.stage_link import StageLink
from tests.helpers.scripts.trainer_scripts import RANK, Run, bert, llama, sequences, text, tokenizer

VOCABULARY = 2003  # so that the logits are by far the largest tensors
EVAL_BATCH = 7
EVAL_SAMPLES = 10


class WatchedRun(Run):
    """A `Run` that also notes the memory and the traffic of its calls.

    Attributes:
        costs: a call's name -> the most rows that a linear layer has computed, and the bytes that were broadcast.
    """

    def __init__(self, name, output_dir, stock):
        super().__init__(name, SimpleNamespace(output_dir=output_dir, seed=3, learning_rate=5e-3), stock)
        self.costs = {}

    def arguments(self, kind=transformers.TrainingArguments, **more):
        return super().arguments(kind, **{"per_device_eval_batch_size": EVAL_BATCH, "max_steps": 2} | more)

    @contextmanager
    def watching(self, name):
        cost = self.costs.setdefault(name, {"rows": 0, "bytes": 0})
        linear = torch.nn.Linear.forward
        broadcast = dist.broadcast
        in_lockstep = StageLink.broadcast

        def counted_linear(layer, inputs):
            cost["rows"] = max(cost["rows"], len(inputs))
            return linear(layer, inputs)

        def counted_broadcast(tensor, *more, **named):
            is_vote = sys._getframe(1).f_code.co_name == "reduce_values"  # of a fixed size, which holds no logits
            if not is_vote:
                cost["bytes"] += tensor.nbytes
            return broadcast(tensor, *more, **named)

        def counted_in_lockstep(link, data, source):
            tensor = in_lockstep(link, data, source)
            cost["bytes"] += tensor.nbytes
            return tensor

        with (
            mock.patch.object(torch.nn.Linear, "forward", counted_linear),
            mock.patch.object(dist, "broadcast", counted_broadcast),
            mock.patch.object(StageLink, "broadcast", counted_in_lockstep),
        ):
            yield

    def evaluate(self, trainer, name):
        with self.watching(name):
            return trainer.evaluate()

    def predict(self, trainer, name, data=None):
        with self.watching(name):
            return tuple(trainer.predict(data or trainer.eval_dataset))


def _language_model():
    model = llama()
    model.resize_token_embeddings(VOCABULARY, mean_resizing=False)
    return model


def _causal_trainer(run, kind=None, **arguments):
    held_out = [{"input_ids": ids, "labels": list(ids)} for ids in sequences(EVAL_SAMPLES, 1)]
    return (kind or run.Trainer)(
        model=_language_model(),
        args=run.arguments(**arguments),
        train_dataset=[{"input_ids": ids, "labels": ids} for ids in sequences(16, 0)],
        eval_dataset=held_out,
        data_collator=transformers.DataCollatorForSeq2Seq(tokenizer()),
    )


def _best_tokens(logits, labels):
    return logits.argmax(-1)


def _mean_prediction(results):
    return {"mean": float(np.mean(results.predictions)), "labels": int(results.label_ids.sum())}


def stock_step(run):
    """One micro-batch has no label, and the last batch is short."""
    trainer = _causal_trainer(run, eval_strategy="steps", eval_steps=1)
    for row in trainer.eval_dataset[:2]:
        row["labels"] = [-100] * len(row["labels"])
    trainer.train()
    seen = {"loss": run.evaluate(trainer, "loss"), "logits": run.predict(trainer, "logits")}
    unlabelled = [{"input_ids": ids} for ids in sequences(5, 2)]
    seen["unlabelled"] = run.predict(trainer, "unlabelled", unlabelled)

    trainer.compute_metrics = _mean_prediction
    trainer.preprocess_logits_for_metrics = _best_tokens
    seen["preprocessed"] = run.predict(trainer, "preprocessed")
    trainer.preprocess_logits_for_metrics = lambda logits, labels: (logits - logits.mean(0)).amax(-1)
    seen["across rows"] = run.predict(trainer, "across rows")

    totals = np.zeros(1)

    def accumulate(logits, labels):
        totals[0] += float(logits.max())
        return logits.argmax(-1)

    trainer.preprocess_logits_for_metrics = accumulate
    trainer.args.batch_eval_metrics = True
    trainer.compute_metrics = lambda results, compute_result: {"total": totals[0]}
    seen["stateful"] = run.evaluate(trainer, "stateful")
    return seen | {"log": trainer.state.log_history}


def own_loss(run):
    """A mean over the samples, which then acquires one habit after another."""

    class PerSample(run.Trainer):
        habit = None

        def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
            labels = inputs.pop("labels")[:, 1:]
            outputs = model(**inputs)
            losses = F.cross_entropy(outputs.logits[:, :-1].transpose(1, 2), labels, reduction="none")
            loss = (losses.sum(1) / (labels != -100).sum(1)).mean()
            if self.habit == "records":
                self.records.append(loss.item())
            elif self.habit == "calls twice":
                loss = loss + model(inputs["input_ids"].flip(1)).logits.square().mean()
            elif self.habit == "draws":
                loss = loss + torch.rand(())
            return (loss, outputs) if return_outputs else loss

    trainer = _causal_trainer(run, PerSample)
    trainer.records = [0.0] * 10_001  # as after many evaluations
    seen = {"before training": trainer.evaluate()}
    trainer.train()
    for habit in ("none", "records", "calls twice", "draws"):
        trainer.habit = habit
        torch.manual_seed(0)
        seen[habit] = run.evaluate(trainer, habit)

    trainer.habit = None
    activations = []
    trainer.model.model.norm.register_forward_hook(lambda module, inputs, output: activations.append(output))
    seen["hook"] = run.evaluate(trainer, "hook")
    return seen | {"records": trainer.records[10_000:], "activations": activations}


def own_step(run):
    """An override that calls the stock step, and then the model for its hidden states."""

    class Embedding(run.Trainer):
        def prediction_step(self, model, inputs, prediction_loss_only, ignore_keys=None):
            loss, logits, labels = super().prediction_step(model, inputs, False, ignore_keys)
            with torch.inference_mode():
                outputs = model(**inputs, output_hidden_states=True)
            self.sizes.append(len(labels))
            return loss + outputs.loss, (logits, outputs.hidden_states[1][:, 0].clone()), labels

    rows = [{"input_ids": ids, "label": ids[0] % 3} for ids in sequences(EVAL_SAMPLES, 0)]
    model = bert(transformers.BertForSequenceClassification, num_labels=3)
    trainer = Embedding(model, run.arguments(), train_dataset=rows, eval_dataset=rows, processing_class=tokenizer())
    trainer.sizes = []
    trainer.train()
    return {"predictions": run.predict(trainer, "predictions"), "sizes": trainer.sizes}


def mixed_precision(run):
    trainer = _causal_trainer(run, bf16=True)
    seen = {"first": trainer.evaluate(), "loss": run.evaluate(trainer, "loss")}
    trainer.preprocess_logits_for_metrics = lambda logits, labels: logits.logsumexp(-1) * logits.itemsize
    return seen | {"preprocessed": run.predict(trainer, "preprocessed")}


def seq2seq(run):
    sizes = {"d_model": 16, "d_kv": 8, "d_ff": 32, "num_layers": 1, "num_heads": 2, "vocab_size": VOCABULARY}
    config = transformers.T5Config(dropout_rate=0.0, decoder_start_token_id=0, **sizes)
    rows = [{"input_ids": ids, "labels": ids[1:]} for ids in sequences(EVAL_SAMPLES, 0)]
    trainer = run.Seq2SeqTrainer(
        model=transformers.T5ForConditionalGeneration(config),
        args=run.arguments(transformers.Seq2SeqTrainingArguments, generation_max_length=3),
        train_dataset=rows,
        eval_dataset=rows,
        data_collator=transformers.DataCollatorForSeq2Seq(tokenizer()),
    )
    trainer.train()
    seen = {"loss": run.evaluate(trainer, "loss"), "logits": run.predict(trainer, "logits")}
    trainer.args.predict_with_generate = True
    return seen | {"generated": run.predict(trainer, "generated")}


def _of_trl(run, name, model, rows, *, kind=None, arguments=(), **more):
    import trl

    import datasets

    return run.adapt(kind or getattr(trl, f"{name}Trainer"))(
        model=model,
        args=run.arguments(getattr(trl, f"{name}Config"), **dict(arguments)),
        train_dataset=datasets.Dataset.from_list(rows[EVAL_SAMPLES:]),
        eval_dataset=datasets.Dataset.from_list(rows[:EVAL_SAMPLES]),
        processing_class=tokenizer(),
        **more,
    )


def sft(run):
    trainer = _of_trl(run, "SFT", _language_model(), [{"text": text(ids)} for ids in sequences(26, 0)])
    trainer.train()
    seen = {"loss": run.evaluate(trainer, "loss")}
    trainer.compute_metrics = _mean_prediction
    trainer.preprocess_logits_for_metrics = _best_tokens
    return seen | {"preprocessed": run.evaluate(trainer, "preprocessed"), "log": trainer.state.log_history}


def kto_and_orpo(run):
    """Trainers of TRL whose losses count as custom ones; ORPO keeps its metrics in another attribute."""
    from trl.experimental.orpo import ORPOConfig, ORPOTrainer

    import datasets

    pairs = _pairs(EVAL_SAMPLES + 8)
    rows = [
        {"prompt": pair["prompt"], "completion": pair["chosen"], "label": bool(n % 2)} for n, pair in enumerate(pairs)
    ]
    kto = _of_trl(
        run,
        "KTO",
        llama(),
        rows,
        peft_config=_lora(init_lora_weights=False),
        arguments={"per_device_eval_batch_size": 4, "per_device_train_batch_size": 4},
    )
    seen = {"kto": kto.evaluate()}

    # Without KL, the loss is a mean over the samples. Some of its batches and micro-batches have only one label.
    rows = [row | {"label": n % 3 == 0 and n < EVAL_SAMPLES + 4} for n, row in enumerate(rows)]
    arguments = {"loss_type": "apo_zero_unpaired", "per_device_train_batch_size": 2 * (run._stock or 1)}
    unpaired = _of_trl(run, "KTO", llama(), rows, peft_config=_lora(init_lora_weights=False), arguments=arguments)
    unpaired.train()
    seen["kto log"] = unpaired.state.log_history
    data = datasets.Dataset.from_list(pairs)
    orpo = run.adapt(ORPOTrainer)(
        llama(), run.arguments(ORPOConfig), train_dataset=data, eval_dataset=data, processing_class=tokenizer()
    )
    return seen | {"orpo": orpo.evaluate()}


def _pairs(count):
    texts = [map(text, sequences(count, seed)) for seed in range(3)]
    return [{"prompt": f"{prompt} ", "chosen": good, "rejected": bad} for prompt, good, bad in zip(*texts, strict=True)]


def _only_in_a_loader_process(rows):
    assert torch.utils.data.get_worker_info() is not None, "read in the training process"
    return rows


def _dpo(run, model, *, resume=None, arguments=(), **more):
    """Train with a short last batch, and note which layers this rank holds meanwhile."""
    import datasets

    class Held(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, model, **_):
            weights = model.named_parameters()
            run.costs["held"] = {name for name, weight in weights if ".layers." in name and not weight.is_meta}

    arguments = {"max_steps": 3, "eval_strategy": "steps", "eval_steps": 2, **dict(arguments)}
    trainer = _of_trl(run, "DPO", model, _pairs(EVAL_SAMPLES + 13), arguments=arguments, callbacks=[Held()], **more)
    if trainer.args.dataloader_num_workers:
        trainer.train_dataset = trainer.train_dataset.with_transform(_only_in_a_loader_process)
    trainer.train(resume_from_checkpoint=resume)
    seen = {"loss": run.evaluate(trainer, "loss")}
    if hasattr(trainer.model, "peft_config"):
        seen["new data"] = trainer.evaluate(datasets.Dataset.from_list(_pairs(3)))
    if trainer.args.precompute_ref_log_probs:  # the rewards start at 0, so the rounding of other batches decides it
        del trainer.state.log_history[0]["rewards/accuracies"]
    weights = {name: weight.detach().clone() for name, weight in trainer.model.named_parameters()}
    return seen | {"log": trainer.state.log_history, "weights": weights}


def _lora(**more):
    import peft

    return peft.LoraConfig(r=2, target_modules=["q_proj", "v_proj"], task_type="CAUSAL_LM", **more)


def dpo_lora(run):
    return _dpo(run, _language_model(), peft_config=_lora(), arguments={"gradient_accumulation_steps": 2})


def dpo_with_reference(run):
    """All weights are trained, under TRL's default of activation checkpointing."""
    transformers.set_seed(0)
    model = llama()
    return _dpo(run, model, ref_model=copy.deepcopy(model), arguments={"gradient_checkpointing": True})


def dpo_continued(run):
    """TRL copies an adapter that the model already has, and takes the copy for the reference."""
    import peft
    import trl

    class Doubled(trl.DPOTrainer):
        def compute_loss(self, model, inputs, **named):
            return 2 * super().compute_loss(model, inputs, **named)

    return _dpo(run, peft.get_peft_model(llama(), _lora(init_lora_weights=False)), kind=Doubled)


def dpo_changed_inputs(run):
    """The reference has to see the inputs as a subclass has changed them."""
    import trl

    class Masked(trl.DPOTrainer):
        def compute_loss(self, model, inputs, **named):
            inputs["input_ids"][:, 0] = 2
            return super().compute_loss(model, inputs, **named)

    return _dpo(run, llama(), peft_config=_lora(), kind=Masked)


def dpo_precomputed(run):
    arguments = {"precompute_ref_log_probs": True, "dataloader_num_workers": 1}
    arguments["dataloader_multiprocessing_context"] = "fork"
    return _dpo(run, llama(), peft_config=_lora(), arguments=arguments)


def dpo_resumed(run):
    """Without an adapter, the reference has to be computed before the checkpoint is loaded."""
    arguments = {"precompute_ref_log_probs": True, "save_strategy": "steps", "save_steps": 2}
    transformers.set_seed(0)
    _dpo(run, llama(), arguments=arguments)
    transformers.set_seed(0)
    return _dpo(run, llama(), arguments=arguments, resume=str(run.folder / "checkpoint-2"))


def main():
    os.environ["CI"] = "1"  # TRL would send telemetry
    huggingface_hub.constants.HF_HUB_OFFLINE = True
    output_dir, *scenarios = sys.argv[1:]
    for name in scenarios:
        if RANK == 0:
            print(f"scenario {name}", flush=True)
        run = WatchedRun(name, output_dir, stock=0)
        try:
            run.write(seen=globals()[name](run), costs=run.costs)
        except Exception:  # its tests fail, and the other scenarios still run
            traceback.print_exc()


if __name__ == "__main__":
    main()
