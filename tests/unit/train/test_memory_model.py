"""The memory model against what plain PyTorch allocates, and the partition that follows from it."""

from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import bitsandbytes
import peft
import pytest
import torch
from torch import nn

from pipeline.core.memory_footprint import Footprint
from pipeline.frontend.options import resolve_options
from pipeline.models.memory_tracker import peak_allocated_bytes
from pipeline.models.profile_file import BlockCost, Conditions, Profile
from pipeline.placement import Place, grid
from pipeline.schedules.orders import SCHEDULES
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.stage.memory_estimate import estimate_memory
from pipeline.stage.optim.user import UserOptimizer
from pipeline.train.choices.layout_costs import layout_costs
from pipeline.train.profiling.memory_model import DeviceMemory, MemoryModel, Sizes
from tests.helpers.threaded_jobs import task_for_threads
from tests.helpers.tiny_llama import llama

CPU = torch.device("cpu")
PAIRS = torch.randn(8, 512), torch.arange(8)


def memory_of(model, data, optimizer=None, *, stages=1, **options):
    settings = resolve_options(options).settings
    task = task_for_threads(model, data, settings)
    task = replace(task, optimizer=optimizer and UserOptimizer(model, optimizer))
    places = [Place(0, stage, f"w{stage}") for stage in range(stages)]
    world = SimpleNamespace(device=CPU, places=places, size=stages, placement=grid(stages, 1), num_pipelines=1)
    world.num_stages = stages
    return settings, MemoryModel(task, world)


def test_frozen_weights_count_once():
    block = BlockCost("b", 1.0, 1.0, 0, 1000, 0, 10, largest_bytes=10, frozen_bytes=990)
    spec = PipelineSpec(stages=2)
    sync = Footprint(3, 3, 3)
    found = estimate_memory([block] * 2, [1, 1], SCHEDULES["pipedream"], spec, 0, moments=2, footprint=sync)
    assert (found.weights, found.versions, found.optimiser, found.gradients, found.communication) == (
        1000,
        10,
        20,
        10,
        30,
    )


@pytest.mark.parametrize(
    ("make", "state"),
    [
        (torch.optim.SGD, 0),
        (partial(torch.optim.SGD, momentum=0.9), 1),
        (partial(torch.optim.AdamW, amsgrad=True), 3),
        (torch.optim.Adafactor, 0),
        (bitsandbytes.optim.AdamW8bit, 0.5),
        (lambda parameters: torch.optim.AdamW(list(parameters)[:2]), 1),
    ],
)
def test_an_optimiser_object_is_measured_without_being_stepped(make, state):
    model = nn.Sequential(nn.Linear(512, 512), nn.Linear(512, 512), nn.Linear(512, 512).requires_grad_(False))
    optimizer = make(model.parameters())
    steps = []
    optimizer.register_step_post_hook(lambda *given: steps.append(given))
    settings, memory = memory_of(model, PAIRS, optimizer)
    assert memory.optimizer(settings).state == pytest.approx(state, abs=0.04)
    assert not optimizer.state and not steps


@pytest.mark.parametrize(
    ("code", "replicas", "graphs", "copies"),
    [
        ("torch's", 2, True, (0, 0)),
        ("subclass", 1, False, (0, 0)),
        ("subclass", 2, False, (0, 1)),
        ("step hook", 1, True, (0, 1)),
        ("gradient hook", 2, False, (0.5, 0)),
    ],
)
def test_the_gradients_that_are_copied_for_a_users_code_count(code, replicas, graphs, copies):
    model = nn.Sequential(nn.Linear(512, 512, bias=False), nn.Linear(512, 512, bias=False))
    kind = type("Own", (torch.optim.SGD,), {}) if code == "subclass" else torch.optim.SGD
    optimizer = kind(model.parameters())
    if code == "step hook":
        optimizer.register_step_pre_hook(lambda *given: None)
    if code == "gradient hook":
        model[0].weight.register_post_accumulate_grad_hook(lambda weight: None)
    settings, memory = memory_of(model, PAIRS, optimizer)
    if code == "gradient hook":  # workers that are threads train a copy
        next(memory.task.model.skeletons[0].parameters()).register_post_accumulate_grad_hook(lambda weight: None)
    found = memory.optimizer(settings, graphs=graphs, replicas=replicas)
    assert (found.state, found.scratch.of_all) == copies


@pytest.mark.parametrize(
    ("name", "dtype", "state"),
    [("adamw", torch.bfloat16, 2), ("adamw", torch.float16, 4), ("adamw8bit", torch.float32, 0.5)],
)
def test_built_in_optimisers_are_measured_as_a_stage_steps_them(name, dtype, state):
    model = nn.Sequential(nn.Linear(512, 512, bias=False), nn.Linear(512, 512, bias=False)).to(dtype)
    settings, memory = memory_of(model, (PAIRS[0].to(dtype), PAIRS[1]), optimizer=None)
    found = memory.optimizer(replace(settings, optimizer=name))
    assert found.state == pytest.approx(state, abs=0.04) and found.scratch == (0, 0)


@pytest.mark.parametrize(("lora", "tokens", "tied"), [(False, 2, True), (False, 64, True), (True, 32, False)])
def test_the_estimate_is_within_15_percent_of_what_a_plain_loop_allocates(lora, tokens, tied):
    """The peak is in the optimiser's step with few tokens, and at the logits with many."""
    model = llama(vocab_size=4000, hidden_size=64, intermediate_size=128, tie_word_embeddings=tied, use_cache=False)
    model = peft.get_peft_model(model, peft.LoraConfig(target_modules="all-linear")) if lora else model
    ids = torch.randint(4000, (12, tokens))
    optimizer = torch.optim.AdamW(model.parameters())
    batch = {"input_ids": ids, "labels": ids}
    settings, memory = memory_of(model, batch, optimizer, batch_size=12, microbatches=1)
    (estimate,) = memory.estimate(settings, PipelineSpec(stages=1), [1], memory.sizes(settings))

    def two_steps():
        for _ in range(2):
            model(**batch).loss.backward()
            optimizer.step()
            optimizer.zero_grad()

    allocated = sum(each.nbytes for each in model.parameters()) + peak_allocated_bytes(two_steps, CPU)
    assert estimate.total == pytest.approx(allocated, rel=0.15)


@pytest.mark.parametrize(("second", "counts"), [(100_000, (4, 4)), (10_000, (6, 2)), (1000, (7, 1))])
def test_the_partition_gives_a_small_device_fewer_blocks(second, counts):
    """A block needs 4,000 bytes with AdamW; if nothing fits, the least bad partition is left to the check."""
    blocks = tuple(BlockCost(f"b{n}", 1.0, 1.0, 0, 1000, 0, 1000) for n in range(8))
    settings, memory = memory_of(nn.Sequential(nn.Linear(512, 8), nn.Linear(8, 8)), PAIRS, stages=2)
    memory.devices = [DeviceMemory("large", 100_000), DeviceMemory("small", second)]
    costs = layout_costs(settings, grid(2, 1), Profile(Conditions("m", 2, "1", "cpu", "float32"), blocks), ())
    assert costs.balanced(memory.stage_loads(settings, Sizes(blocks, ()))) == counts
