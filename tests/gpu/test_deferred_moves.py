"""Under --trainer a script's moves put no whole model on a simulated GPU, unless no Trainer splits that model."""

import copy
import os
import traceback

import pytest
import torch
import transformers

from pipeline.api.unchanged import adapting_trainers
from pipeline.core.python_command import TRAINER_ENTRY
from pipeline.unchanged.following import Follower
from pipeline.unchanged.mapped_loading import install_hooks
from tests import simulated_gpu
from tests.conftest import thorough

peft = pytest.importorskip("peft")
pytest.importorskip("bitsandbytes")

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("simulated_gpu")]
LAUNCH = {
    "preload": ("pipeline.api.fit", "transformers.models.opt.modeling_opt"),
    "env": {"HF_HUB_OFFLINE": "1"},
    "timeout_s": 240,
}
IDS = torch.randint(3, 64, (4, 4), generator=torch.Generator().manual_seed(0))


def save_opt(directory, layers):
    """Save a model for which transformers fetches no kernel from the hub."""
    sizes = {"vocab_size": 64, "hidden_size": 128, "ffn_dim": 256, "max_position_embeddings": 16}
    config = transformers.OPTConfig(**sizes, num_hidden_layers=layers, num_attention_heads=2, dropout=0.0)
    transformers.OPTForCausalLM(config).bfloat16().save_pretrained(directory)


def load(directory, **options):
    return transformers.OPTForCausalLM.from_pretrained(directory, **{"dtype": torch.float32, **options})


def quantised(directory, **options):
    return load(directory, quantization_config=transformers.BitsAndBytesConfig(**options))


def with_lora(model):
    return peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM", target_modules=["q_proj", "lm_head"]))


def devices_of(model):
    return {str(weight.device) for weight in model.parameters()}


MOVES = {
    "auto": lambda base: load(base, device_map="auto"),
    "first_gpu": lambda base: load(base, device_map={"": 0}),
    "to": lambda base: load(base, dtype=torch.bfloat16).to("cuda", torch.float32),
    "cuda": lambda base: load(base).cuda(),
    "copy": lambda base: copy.deepcopy(load(base).to(0)),
    "adapter": lambda base: with_lora(load(base, device_map="cuda")),
    "four_bits": lambda base: quantised(base, load_in_4bit=True),
    "back": lambda base: load(base).cuda().cpu(),
    "too_large": lambda base: load(base, device_map="auto"),
}


def call_models(base):
    torch.cuda.set_device(1)
    install_hooks()
    outcomes = {}
    for name, build in MOVES.items():
        if name == "too_large":
            torch.cuda.mem_get_info = lambda device: (1000, 1000)
        try:
            model = build(base)
            before = devices_of(model)
            with torch.no_grad():
                logits = model(input_ids=IDS.to(model.device)).logits
            outcomes[name] = (before, str(logits.device), devices_of(model)), logits.cpu()
        except Exception:
            outcomes[name] = traceback.format_exc(), None
    return outcomes


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    directory = tmp_path_factory.mktemp("base")
    save_opt(directory, layers=1)
    return directory


@pytest.fixture(scope="module")
def outcomes(base):
    return simulated_gpu.run(call_models, base, **LAUNCH)


@pytest.mark.parametrize("name", MOVES)
def test_a_model_reaches_the_ranks_gpu_at_its_first_call(outcomes, base, name):
    devices, logits = outcomes[name]
    computes_on = "cpu" if name == "back" else "cuda:1"
    stays_on = "cpu" if name == "too_large" else computes_on
    assert devices == ({"cpu"}, computes_on, {stays_on}), devices
    stock = MOVES[name](base) if name == "four_bits" else load(base)
    torch.testing.assert_close(logits, stock.train()(IDS).logits, atol=1e-4, rtol=0)


def distil(directory, base, device):
    class Distiller(transformers.Trainer):
        def compute_loss(self, model, inputs, **_):
            logits = model(**inputs).logits
            with torch.no_grad():
                targets = teacher(**inputs).logits
            return (logits - targets).square().mean()

    teacher = load(base, device_map={"": 0 if device == "cuda" else device})
    student = with_lora(load(directory, device_map="auto" if device == "cuda" else None)).to(device)
    for name, weight in student.named_parameters():
        if "lora_A" in name:
            torch.nn.init.eye_(weight)
    whole_bytes = sum(weight.nbytes for weight in (*student.parameters(), *teacher.parameters()))
    args = transformers.TrainingArguments(
        directory / "out",
        max_steps=2,
        per_device_train_batch_size=2,
        optim="sgd",
        learning_rate=1.0,
        save_strategy="no",
        use_cpu=device == "cpu",
        dataloader_pin_memory=False,
    )
    trainer = Distiller(student, args, train_dataset=[{"input_ids": row} for row in IDS])
    trainer.loss_is_mean_over = "samples"
    with torch.no_grad():
        before = student(input_ids=IDS.to(student.device)).logits.square().mean().item()
    loss = trainer.train().training_loss
    student.to(device)
    return trainer, [before, loss], devices_of(teacher), whole_bytes


def distil_on_rank(directory, base):
    os.environ["HETURUN_ARGS"] = "--placement 2x1 --device cuda --tf32 off"
    torch.cuda.set_device(int(os.environ["RANK"]))
    with adapting_trainers("script", [], Follower(TRAINER_ENTRY)):
        trainer, values, teacher_devices, whole_bytes = distil(directory, base, "cuda")
    trainer.end()
    return values, teacher_devices, simulated_gpu.counters.peak_device_bytes / whole_bytes


@thorough
def test_no_gpu_holds_the_whole_student_and_each_has_the_teacher(tmp_path, base):
    save_opt(tmp_path, layers=8)
    ranks = simulated_gpu.run_ranks(2, distil_on_rank, tmp_path, base, **LAUNCH)
    _, expected, _, _ = distil(tmp_path, base, "cpu")
    for rank, (values, teacher_devices, share) in enumerate(ranks):
        assert values == pytest.approx(expected, rel=1e-4)
        assert teacher_devices == {f"cuda:{rank}"}
        assert share < 0.85
