"""Snapshots leave frozen weights out: what is stored, what travels, and the weights that a resumed job reaches."""

import shutil
from contextlib import closing
from pathlib import Path

import peft
import pytest
import torch
import transformers
from safetensors.torch import save_file
from torch import nn
from torch.testing import assert_close

import heturun
from pipeline.checkpointing import dcp
from pipeline.checkpointing.frozen_weights import note_built_weights
from pipeline.cluster.snapshots import store
from pipeline.cluster.snapshots.store import READ_FROZEN
from pipeline.core.extra_arguments import ATTEMPT, HOST_DIRECTORY
from pipeline.errors import PeerLost, Preempted, UserError
from tests.helpers.scripts import qlora_script
from tests.helpers.scripts.without_unpickling import without_unpickling
from tests.helpers.snapshot_hosts import Hosts
from tests.unit.replan.test_snapshots import drain

STEPS = 7
WIDTH = 256
BASE_BYTES = 4 * 2 * WIDTH * WIDTH
INPUTS = torch.randn(8, WIDTH, generator=torch.Generator().manual_seed(0))
BATCH = {"inputs": INPUTS, "labels": torch.arange(8)}


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.first = nn.Linear(WIDTH, WIDTH)
        self.second = nn.Linear(WIDTH, WIDTH)

    def forward(self, inputs, labels):
        return {"loss": nn.functional.cross_entropy(self.second(self.first(inputs).tanh()), labels)}


def lora(seed=0):
    torch.manual_seed(seed)
    return peft.inject_adapter_in_model(peft.LoraConfig(r=2, target_modules=["first"]), Network())


def optimizer_of(model, after_step=None):
    optimizer = torch.optim.SGD([weight for weight in model.parameters() if weight.requires_grad], 0.1, momentum=0.9)
    if after_step is not None:
        optimizer.register_step_post_hook(lambda *_: after_step(model))
    return optimizer


def plain_loop(model, batch=BATCH, after_step=None, steps=STEPS):
    optimizer = optimizer_of(model, after_step)
    for _ in range(steps):
        optimizer.zero_grad()
        model.train()(**batch)["loss"].backward()
        optimizer.step()
    return model.state_dict()


class Job:
    """Runs the attempts of a job in this process, each on one of three hosts.

    Attributes:
        fetched: the files of frozen weights that have travelled.
        steps: those that the last attempt has evaluated.
    """

    def __init__(self, kind, hosts, monkeypatch):
        self.kind = kind
        self.hosts = hosts
        self.monkeypatch = monkeypatch
        self.attempt = 0
        self.fetched = []
        send_frozen = store.SnapshotStore.send_frozen

        def counting(self_store, file, peer):
            if self_store.has_frozen(file):
                self.fetched.append(file)
            send_frozen(self_store, file, peer)

        monkeypatch.setattr(store.SnapshotStore, "send_frozen", counting)

    def run(self, host, model, *, stop=None, batch=BATCH, after_step=None, **options):
        self.attempt += 1
        assert self.hosts.keeper.prepare(self.attempt)
        self.monkeypatch.setenv(HOST_DIRECTORY, str(self.hosts[host].directory))
        self.monkeypatch.setenv(ATTEMPT, str(self.attempt))
        shutil.rmtree("out", ignore_errors=True)
        steps = self.steps = []

        class Stop(transformers.TrainerCallback):
            def on_evaluate(self, args, state, control, **_):
                steps.append(state.global_step)
                if state.global_step == stop:
                    drain()

        rows = [dict(zip(batch, values, strict=True)) for values in zip(*batch.values(), strict=True)]
        optimizer = optimizer_of(model, after_step)
        if self.kind == "fit":
            options |= {"epochs": STEPS, "batch_size": len(rows), "microbatches": 1, "device": "cpu"}
            heturun.fit(model, rows, val=rows, optimizer=optimizer, callbacks=[Stop], **options)
            return model.state_dict()
        arguments = transformers.TrainingArguments(
            "out", per_device_train_batch_size=len(rows), max_steps=STEPS, lr_scheduler_type="constant",
            max_grad_norm=0, eval_strategy="steps", eval_steps=1, disable_tqdm=True, use_cpu=True,
        )  # fmt: skip
        data = {"train_dataset": rows, "eval_dataset": rows}
        heturun.Trainer(model, arguments, optimizers=(optimizer, None), callbacks=[Stop], **data).train()
        return model.state_dict()

    def stop(self, host, model, step=2, **options):
        with pytest.raises(Preempted):
            self.run(host, model, stop=step, **options)

    def finish(self, host, model, **options):
        with without_unpickling():
            weights = self.run(host, model, **options)
        assert self.steps[0] > 2
        return weights

    def frozen_files(self, host):
        return sorted(self.hosts[host].store.directory.glob("frozen/*.safetensors"))

    def snapshot_sizes(self, host):
        folders = sorted(self.hosts[host].store.directory.glob("attempt-*"))
        return [sum(path.stat().st_size for path in folder.glob("*.safetensors")) for folder in folders]


@pytest.fixture(params=["fit", "trainer"])
def job(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with closing(Hosts(tmp_path, "abc")) as hosts:
        yield Job(request.param, hosts, monkeypatch)


only_fit = pytest.mark.parametrize("job", ["fit"], indirect=True)


def test_snapshots_have_the_adapter_s_size_and_the_base_is_written_once(job, monkeypatch):
    monkeypatch.setenv("HETURUN_ARGS", "--snapshot-every 0.000001s")
    job.stop("a", lora())
    written = {path: path.stat().st_mtime_ns for path in job.frozen_files("a")}
    assert sum(path.stat().st_size for path in written) == pytest.approx(BASE_BYTES, rel=0.01)
    assert_close(job.finish("a", lora()), plain_loop(lora()))
    assert {path: path.stat().st_mtime_ns for path in job.frozen_files("a")} == written
    adapter_and_momentum = 2 * 4 * (2 * 2 * WIDTH)
    assert len(job.snapshot_sizes("a")) > 3
    assert all(adapter_and_momentum < size < 2 * adapter_and_momentum for size in job.snapshot_sizes("a"))


def test_a_host_with_the_same_base_gets_none_of_it_and_outlives_the_writer(job):
    note_built_weights(job.hosts["b"].store, lora())
    note_built_weights(job.hosts["c"].store, lora(seed=1))
    job.stop("a", lora())
    job.hosts.keeper.tend()
    assert job.hosts.keeper.lacking_frozen("a") == {"a": 0, "b": 0, "c": 1}
    job.hosts.lost.add("a")
    assert_close(job.finish("b", lora()), plain_loop(lora()))
    assert job.fetched == []


@only_fit
def test_a_second_copy_has_the_trained_state_although_the_frozen_weights_never_arrive(job, monkeypatch):
    job.stop("a", lora())
    asked = []

    def break_off(self_store, file, peer):
        asked.append(file)
        peer.close()

    monkeypatch.setattr(store.SnapshotStore, "send_frozen", break_off)
    job.hosts.keeper.tend()
    assert asked and not job.frozen_files("b")
    job.hosts.lost.add("a")
    assert_close(job.finish("b", lora()), plain_loop(lora()))


def test_an_unseeded_base_travels_once_and_outlives_the_writer(job):
    note_built_weights(job.hosts["b"].store, lora(seed=1))
    job.stop("a", lora())
    job.hosts.keeper.tend()
    job.stop("a", lora(seed=2), 4)
    job.hosts.keeper.tend()
    job.hosts.lost.add("a")
    assert_close(job.finish("b", lora(seed=3)), plain_loop(lora()))
    assert len(job.fetched) == len(job.frozen_files("a")) == len(job.frozen_files("b")) == 4


@only_fit
def test_only_the_weight_that_differs_is_fetched_and_the_final_checkpoint_is_whole(job):
    job.stop("a", lora())
    model = lora()
    model.second.weight.data[-1, -1] += 1
    assert_close(job.finish("b", model), plain_loop(lora()))
    assert len(job.fetched) == 1
    for host in job.hosts.values():
        shutil.rmtree(host.directory)
    assert_close(dcp.read_weights(dcp.latest("out/checkpoint")), plain_loop(lora()))


@only_fit
def test_a_part_that_a_worker_has_fetched_gets_its_frozen_weights_too(job):
    job.stop("a", lora())
    job.hosts.keeper.prepare(2)
    other = job.hosts["b"].store
    _, snapshot, peers = other.attempt()
    other.fetch_part(snapshot, 0, peers, tensors=False)
    other.fetch(snapshot, "__0_0.safetensors", peers)
    job.hosts.keeper.tend()
    assert len(job.frozen_files("b")) == 4


def test_another_base_without_an_intact_copy_is_refused_and_nothing_is_deleted(job):
    job.stop("a", lora())
    damaged = job.frozen_files("a")[0]
    damaged.write_bytes(damaged.read_bytes()[:-4] + b"oops")
    before = set(job.hosts["a"].directory.rglob("*"))
    with pytest.raises(
        UserError, match=r"the frozen weight \S+ on this host differs from the job's, .* snapshots are kept"
    ):
        job.run("a", lora(seed=1))
    job.hosts.keeper.tend()
    assert before <= set(job.hosts["a"].directory.rglob("*"))
    job.stop("a", lora(), 4)  # the right script goes on, and repairs the file
    assert_close(job.finish("c", lora(seed=1)), plain_loop(lora()))


@only_fit
def test_a_connection_that_breaks_is_no_refusal(job):
    job.stop("a", lora())
    job.hosts["a"].handlers[READ_FROZEN] = lambda message, peer: peer.close() or {}
    with pytest.raises(PeerLost):
        job.run("b", lora(seed=1))


def test_a_frozen_weight_that_changes_is_resumed_and_does_not_fill_the_disk(job):
    def decay(model):
        model.second.bias.data.mul_(0.5)

    job.stop("a", lora(), after_step=decay)
    job.stop("a", lora(), 4, after_step=decay)
    assert len(job.frozen_files("a")) == 4
    assert_close(job.finish("b", lora(), after_step=decay), plain_loop(lora(), after_step=decay))
    assert job.fetched == []


@only_fit
def test_the_best_weights_add_no_copy_of_the_base(job):
    worst = {"load_best_model_at_end": True, "greater_is_better": True}
    job.stop("a", lora(), **worst)
    assert max(job.snapshot_sizes("a")) < BASE_BYTES / 10
    assert_close(job.finish("b", lora(seed=1), **worst), plain_loop(lora(), steps=1))
    assert len(job.fetched) == 4


@only_fit
def test_a_base_that_init_provides_is_not_stored_and_another_is_refused(job):
    save_file(lora().state_dict(), "base.safetensors")
    save_file(lora(seed=1).state_dict(), "other.safetensors")
    job.stop("a", lora(seed=2), init="base.safetensors")
    assert job.frozen_files("a") == []
    with pytest.raises(UserError, match="has different weights from those that the run was trained on"):
        job.run("b", lora(seed=2), init="other.safetensors")
    assert_close(job.finish("b", lora(seed=2), init="base.safetensors"), plain_loop(lora()))


@pytest.mark.parametrize(("job", "kind"), [("fit", "int8"), ("fit", "nf4"), ("trainer", "nf4")], indirect=["job"])
def test_quantised_weights_and_their_scales_travel_only_to_a_host_with_others(job, kind):
    def qlora():
        return qlora_script.with_lora(qlora_script.pretrained(kind))

    qlora_script.save_base()
    batch = {"input_ids": qlora_script.TOKENS, "labels": qlora_script.TOKENS}
    expected = plain_loop(qlora(), batch)
    job.stop("a", qlora(), batch=batch)
    (metadata,) = job.hosts["a"].store.directory.glob("*/part-0.index")
    assert b"lora_A" in metadata.read_bytes() and b"base_layer" not in metadata.read_bytes()
    job.stop("b", qlora(), 4, batch=batch)
    job.hosts.keeper.tend()
    assert job.fetched == []
    assert job.hosts["a"].store.stored_frozen() <= job.hosts["b"].store.built()

    other = transformers.AutoModelForCausalLM.from_config(transformers.AutoConfig.from_pretrained("base"))
    Path("base").rename("first")
    other.save_pretrained("base")
    assert_close(job.finish("c", qlora(), batch=batch), expected, rtol=0, atol=1e-4)
    assert job.fetched


@only_fit
def test_a_host_serves_no_other_file_as_a_frozen_weight(job):
    job.hosts.keeper.prepare(1)
    with pytest.raises(OSError, match="is not a valid name for a frozen-weight file"):
        job.hosts.ask("a", {"type": READ_FROZEN, "file": "../attempt.json"}, timeout_s=10)
