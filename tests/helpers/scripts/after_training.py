"""What scripts do with their model after `train()`, for the stock classes or heturun's.

    python after_training.py DIRECTORY SCENARIO...

Every rank writes DIRECTORY/SCENARIO/rank-N.pt. Its "results" must equal those of the stock class, which has them all;
its "notes" are about heturun alone. Under `heturun --trainer` the scenarios use the stock classes' names.
"""

import copy
import io
import os
import signal
import sys
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import huggingface_hub.constants
import peft
import torch
import torch.distributed as dist
import transformers
from transformers import AutoModelForCausalLM

from pipeline.errors import UserError
from pipeline.frontend.lockstep import Lockstep
from pipeline.hf_trainer.whole import foreign_weights
from pipeline.stepped.optional_calls import CallVote
from pipeline.unchanged.trainer_program import is_trainer_program
from tests.helpers.scripts import qlora_script, trainer_scripts

PROMPT = torch.tensor([[5, 6, 7]])
TOKENS = torch.randint(3, 32, (24, 6), generator=torch.Generator().manual_seed(0))
ROWS = [{"input_ids": ids, "labels": ids} for ids in TOKENS.tolist()]


class Script(trainer_scripts.Run):
    """One scenario on one rank, with a global batch of 8."""

    def __init__(self, name, directory, *, stock=False):
        super().__init__(name, SimpleNamespace(output_dir=directory, seed=0, learning_rate=0.05), 2 * stock)
        if is_trainer_program():
            self.Trainer = transformers.Trainer
            self.adapt = lambda kind: kind
        self.is_stock = stock
        self.rank = 0 if stock else int(os.environ["RANK"])
        self.results = {}
        self.notes = {}

    def arguments(self, *more, **named):
        uses_gpu = "--device cuda" in os.environ.get("HETURUN_ARGS", "")
        defaults = {"max_steps": 2, "optim": "sgd", "max_grad_norm": 0, "logging_steps": 100}
        return super().arguments(*more, **defaults | named, use_cpu=not uses_gpu, dataloader_pin_memory=False)

    def trainer(self, model, callbacks=(), **arguments):
        data = {"train_dataset": ROWS[:16], "eval_dataset": ROWS[20:]}
        return self.Trainer(model=model, args=self.arguments(**arguments), callbacks=list(callbacks), **data)

    def train(self, trainer):
        """Train, and note the names of the tensors that this rank receives."""
        gather = foreign_weights.gather_weights
        received = self.notes["received"] = []

        def recording(*more, **named):
            for name, tensor in gather(*more, **named):
                received.append(name)
                yield name, tensor

        with patch.object(foreign_weights, "gather_weights", recording):
            trainer.train()
        return trainer

    def call(self, name, function, *more):
        """Keep the result of a call of the model; note whether it ran through the stages, and what ended its wait."""
        all_post = CallVote._all_post

        def noting_the_end(vote, fingerprint):
            have_posted = all_post(vote, fingerprint)
            self.notes[f"{name}, others have gone on"] = bool(vote._board.wait_for([f"{vote._period}/ended"], 0.0))
            return have_posted

        with (
            patch.object(Lockstep, "__call__", autospec=True, side_effect=Lockstep.__call__) as lockstep,
            patch.object(CallVote, "_all_post", noting_the_end),
        ):
            self.results[name] = function(*more)
        self.notes[name] = "stages" if lockstep.called else "alone"

    @contextmanager
    def noting_refusal(self, name):
        try:
            yield
        except UserError as error:
            self.notes[name] = str(error)

    def run(self):
        globals()[self.folder.name](self)
        self.folder.mkdir(parents=True, exist_ok=True)
        torch.save({"results": self.results, "notes": self.notes}, self.folder / f"rank-{self.rank}.pt")
        return self.results


def llama(*, tied=False):
    """Its MLP's weights are large enough for mapped files, and the others are not."""
    sizes = {"hidden_size": 32, "intermediate_size": 520, "num_hidden_layers": 2, "num_attention_heads": 2}
    tokens = {"vocab_size": 32, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 1}
    config = transformers.LlamaConfig(initializer_range=0.1, tie_word_embeddings=tied, **sizes, **tokens)
    return transformers.LlamaForCausalLM(config)


def lora_config():
    return peft.LoraConfig(r=2, target_modules=["q_proj", "up_proj"], task_type="CAUSAL_LM")


def state(model):
    return {name: tensor.to("cpu", copy=True) for name, tensor in model.state_dict().items()}


def copied(model):
    buffers = {id(buffer): buffer.clone() for buffer in model.buffers()}  # the simulated GPU cannot deep-copy them
    return copy.deepcopy(model, buffers)


def reloaded(directory, **options):
    return state(AutoModelForCausalLM.from_pretrained(directory, **options))


def generated(model, prompt=PROMPT):
    """Return the logits of every generated token, which show a wrong weight far sooner than the tokens do."""
    options = {"max_new_tokens": 2, "do_sample": False, "output_logits": True, "return_dict_in_generate": True}
    return torch.stack(model.generate(input_ids=prompt.to(model.device), **options).logits).cpu()


@torch.no_grad()
def logits(model):
    return model.eval()(input_ids=PROMPT.to(model.device)).logits.cpu()


def loss(trainer):
    return trainer.evaluate()["eval_loss"]


def barrier():
    if dist.is_initialized():
        dist.barrier()


@contextmanager
def flags(text):
    with patch.dict(os.environ, HETURUN_ARGS=f"{os.environ.get('HETURUN_ARGS', '')} {text}"):
        yield


def halve_mlps(model):
    for layer in model.model.layers:
        layer.mlp.down_proj.weight.data.mul_(0.5)  # through `.data`, which no version counter sees


class SampleOnMain(transformers.TrainerCallback):
    def __init__(self, script):
        self._results = script.results

    def on_step_end(self, args, state, control, model, **_):
        if state.is_world_process_zero:
            with torch.inference_mode(args.use_cpu):
                self._results[f"main: sample {state.global_step}"] = generated(model)
        if state.global_step == 2:
            barrier()

    def on_train_end(self, *_, model, **__):
        self._results["state at the end of training"] = state(model)


def lora(script):
    """Calls on all ranks and on one, saving before a barrier, and a merge."""
    results = script.results
    model = peft.get_peft_model(llama(tied=True), lora_config())
    trainer = script.train(script.trainer(model, [SampleOnMain(script)]))
    script.notes["device"] = str(model.device)
    script.notes["on the host"] = [name for name, weight in model.named_parameters() if weight.is_cpu]
    script.call("generate", generated, model)
    script.call("forward", logits, model)
    results["evaluate"] = loss(trainer)
    if trainer.is_world_process_zero():
        script.call("main: generate", generated, model, PROMPT + 1)
        trainer.save_model()
        results["main: adapter"] = peft.load_peft_weights(str(script.folder), device="cpu")
    barrier()
    script.call("generate after a lone call", generated, model)
    for number in range(2):
        if script.is_stock or script.rank % 2 == number:
            script.call(f"some: prompt {number}", generated, model, PROMPT + number)
    barrier()
    if trainer.is_world_process_zero():
        with model.disable_adapter():
            results["main: without the adapter"] = generated(model)
    results["with the adapter"] = generated(model)
    results["a copy"] = generated(copied(model))

    merged = model.merge_and_unload()
    results["merged: generate"] = generated(merged)
    results["merged: evaluate"] = loss(trainer)
    merged.save_pretrained(script.folder / "merged")
    results["merged: reloaded"] = reloaded(script.folder / "merged")
    trainer.accelerator.wait_for_everyone()
    trainer.save_model(script.folder / "merged")  # it must leave that model there
    results["merged: files"] = dict.fromkeys(path.name for path in script.folder.glob("merged/model.*"))

    if trainer.is_world_process_zero():
        trainer.model = merged
    trainer.accelerator.wait_for_everyone()
    trainer.model = merged
    trainer.save_model(script.folder / "assigned")
    if script.folder.joinpath("merged", "training_args.bin").exists():  # this rank shares the main rank's disk
        results["some: assigned and reloaded"] = reloaded(script.folder / "assigned")


def full(script):
    """Tied weights, the options of `save_pretrained`, and more training by the same Trainer and by another."""
    results = script.results
    model = llama(tied=True)
    trainer = script.trainer(model, [SampleOnMain(script)])
    results["evaluate first"] = loss(trainer)
    results["state after an evaluation"] = state(model)
    trainer.train()
    results["is tied"] = model.lm_head.weight is model.model.embed_tokens.weight

    directory = script.folder / "options"
    model.save_pretrained(directory, max_shard_size="100KB")
    model.save_pretrained(directory, max_shard_size="300KB")
    doubled = {name: 2 * tensor for name, tensor in state(model).items()}
    model.save_pretrained(directory, True, doubled, variant="doubled")
    results["shards"] = reloaded(directory)
    results["variant"] = reloaded(directory, variant="doubled")
    results["files"] = dict.fromkeys(path.name for path in directory.glob("[!.]*"))
    model.save_pretrained(script.folder / f"own-{script.rank}")
    results["a directory for each rank"] = reloaded(script.folder / f"own-{script.rank}")
    if model.device.type == "cpu":
        pickled = io.BytesIO()
        torch.save(model, pickled)
        results["some: pickled"] = logits(torch.load(io.BytesIO(pickled.getvalue()), weights_only=False))

    halve_mlps(model)
    with torch.inference_mode(trainer.args.use_cpu):
        script.call("edited on all ranks", generated, model)
    trainer.remove_callback(SampleOnMain)
    trainer.train()
    results["trained twice"] = state(model)
    second = script.trainer(model, learning_rate=0.02)
    with flags("--partition 3,2"):
        second.train()
    results["a second trainer"] = state(model)

    if script.rank == 0:
        results["some: before the edit"] = logits(copied(model))
        halve_mlps(model)
    name = "some: after the edit" if script.rank == 0 else "some: before the edit"
    script.call(name, logits, model)
    edited_sample = generated(model)
    with script.noting_refusal("evaluate after one rank's edit"):
        loss(second)
    if not script.is_stock:
        with script.noting_refusal("train after one rank's edit"):
            second.train()
    if script.rank == 0:
        results["some: generated after the edit"] = edited_sample
    else:
        halve_mlps(model)
    results["evaluate once all have edited"] = loss(second)
    second.end()
    results["evaluate after the end"] = loss(second)


def gradients(script):
    model = llama()
    script.trainer(model).train()
    prompt = PROMPT.to(model.device)
    value = model(input_ids=prompt, labels=prompt).loss
    script.results["loss"] = value.item()
    script.notes["has a graph"] = value.requires_grad
    if value.requires_grad:
        value.backward()
        script.results["some: gradients"] = {name: weight.grad.cpu() for name, weight in model.named_parameters()}


@flags("--partition balanced")  # the two losses give different blocks
def sft_then_dpo(script):
    import trl

    import datasets

    datasets.disable_progress_bars()
    words = trainer_scripts.tokenizer()
    texts = [{"text": trainer_scripts.text(ids)} for ids in TOKENS.tolist()]
    sft = script.adapt(trl.SFTTrainer)(
        model=llama(),
        args=script.arguments(trl.SFTConfig),
        train_dataset=datasets.Dataset.from_list(texts),
        processing_class=words,
        peft_config=lora_config(),
    )
    sft.train()
    dpo = script.adapt(trl.DPOTrainer)(
        model=sft.model,
        args=script.arguments(trl.DPOConfig),
        train_dataset=datasets.Dataset.from_list(trainer_scripts._pairs()),
        processing_class=words,
    )
    dpo.train()
    script.results["adapters"] = state(dpo.model)
    merged = dpo.model.merge_and_unload()
    script.results["a trainer for the merged model"] = loss(script.trainer(merged))


@flags("--partition balanced")
def best_prompt(script):
    """Prompt tuning, whose best checkpoint is not the last."""
    model = peft.get_peft_model(llama(), peft.PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2))
    every_step = {"eval_strategy": "steps", "save_strategy": "steps", "eval_steps": 1, "save_steps": 1}
    trainer = script.trainer(model, load_best_model_at_end=True, metric_for_best_model="score", **every_step)
    trainer.compute_metrics = lambda _: {"score": -trainer.state.global_step}
    trainer.train()
    model.save_pretrained(script.folder)
    script.results["adapter"] = peft.load_peft_weights(str(script.folder), device="cpu")
    script.results["evaluate"] = loss(trainer)


def _quantised(script, kind, *, on_meta):
    base = script.folder / f"base-{script.rank}"
    llama().save_pretrained(base)
    load = qlora_script.on_meta if on_meta and not script.is_stock else qlora_script.pretrained
    model = qlora_script.with_lora(load(kind, base))
    for module in model.modules():
        module.support_avx512bf16_for_cpu = False  # that kernel rounds, and only the stock class would use it
    with flags(f"--init {base}" if on_meta else ""):
        script.train(script.trainer(model, max_steps=1))
        script.results["state"] = state(model)
        script.call("generate", generated, model)
        script.results["a copy"] = generated(copied(model))
        script.trainer(model, max_steps=1).train()
    script.results["a second trainer"] = state(model)


def nf4(script):
    _quantised(script, "nf4", on_meta=False)


def nf4_on_meta(script):
    _quantised(script, "nf4", on_meta=True)


def on_meta(script):
    _quantised(script, None, on_meta=True)


def _staying_split(script):
    model = llama()
    trainer = script.train(script.trainer(model))
    script.notes["is split"] = any(weight.is_meta for weight in model.parameters())
    script.call("generate", generated, model)
    trainer.save_model()
    script.results["saved"] = reloaded(script.folder)


def no_disk(script):
    with (
        patch("pipeline.models.mapped.store.SPARE_BYTES", script.rank << 60),
        patch.object(foreign_weights, "IN_MEMORY_BYTES", 0),
    ):
        _staying_split(script)


def small_without_disk(script):
    model = llama()
    with patch("pipeline.models.mapped.store.SPARE_BYTES", 1 << 60):
        script.trainer(model).train()
    script.results["state"] = state(model)


def unexpected_error(script):
    with patch.object(foreign_weights, "put_weights", side_effect=KeyError("a module's own state")):
        _staying_split(script)


def late_main(script):
    """The other rank saves, and loads the tokenizer, before the main rank begins."""
    trainer = script.trainer(llama())
    trainer.train()
    trainer.processing_class = trainer_scripts.tokenizer()
    if script.rank == 0:
        trainer.accelerator.wait_for_everyone()
    trainer.save_model()
    script.results["words"] = len(transformers.AutoTokenizer.from_pretrained(script.folder))
    script.results["saved"] = reloaded(script.folder)
    if script.rank != 0:
        trainer.accelerator.wait_for_everyone()


def no_memory(script):
    with patch.object(foreign_weights, "available_memory", lambda: 1000):
        _staying_split(script)


def failed_transfer(script):
    with patch.object(foreign_weights, "gather_weights", side_effect=RuntimeError("Connection closed by peer")):
        _staying_split(script)


def lost_pipeline(script):
    """Under local SGD, the main rank is killed while the stages exchange their weights."""
    model = llama()
    trainer = script.trainer(model)
    if script.rank == 0 and not script.is_stock:
        foreign_weights.gather_weights = lambda *_, **__: os.kill(os.getpid(), signal.SIGKILL)
    trainer.train()
    trainer.save_model()
    script.results["saved"] = reloaded(script.folder)


def stay_split(script):
    with flags("--stay-split"):
        _staying_split(script)


def refused(script):
    """The script does not catch a refusal, and has saved nothing. This ends the job."""
    model = peft.get_peft_model(llama(), lora_config())
    trainer = script.trainer(model)
    trainer.train()
    script.results["merged"] = state(model.merge_and_unload())
    if not script.is_stock:
        trainer.hyperparameter_search()


def upload(script):
    model = peft.get_peft_model(llama(), lora_config())
    trainer = script.trainer(model, hub_model_id="me/trainer")
    trainer.train()
    script.results["adapter"] = copy.deepcopy(peft.get_peft_model_state_dict(model))
    script.results["merged"] = state(copied(model).merge_and_unload())
    if script.is_stock:
        return
    assert huggingface_hub.constants.ENDPOINT.startswith("http://127.0.0.1:")
    with patch("huggingface_hub.constants.HF_HUB_OFFLINE", False):
        trainer.push_to_hub()
        script.notes["commit"] = model.push_to_hub("me/adapter").commit_url
        merged = model.merge_and_unload()
        merged.save_pretrained(script.folder / "saved", push_to_hub=True)
        if trainer.is_world_process_zero():
            merged.push_to_hub("me/merged")


@contextmanager
def offline():
    with patch.dict(os.environ, CI="1"), patch("huggingface_hub.constants.HF_HUB_OFFLINE", True):  # TRL's telemetry
        yield


def main(directory, *scenarios):
    transformers.logging.disable_progress_bar()
    with offline():
        for name in scenarios:
            Script(name, Path(directory)).run()


if __name__ == "__main__":
    main(*sys.argv[1:])
