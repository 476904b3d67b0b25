"""Custom datasets: inputs and labels match across ranks, and ranks with different data stop the job."""

import json
import math
import random
import sys
import threading
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils.data import random_split

from pipeline import datasets
from pipeline.errors import UserError
from pipeline.loading.loader import MicrobatchFeed
from pipeline.loading.sampler import TrainSampler
from pipeline.stage.rng import GENERATOR_LOCK, SeededCaller, generators_of
from pipeline.train.checks.data import check_same_data, fingerprint, same_labels
from pipeline.train.run import with_seeded_samples
from tests.conftest import thorough
from tests.helpers.heturun_jobs import ROOT, heturun
from tests.helpers.scripts.tiny_task import Column, Points, tiny_task

pytestmark = pytest.mark.forkable

HEAD = """
import os, random, numpy, torch
from torch import nn
from torch.utils.data import ConcatDataset, Dataset, StackDataset, Subset, TensorDataset, random_split
from pipeline.datasets import Split, Splits

def numbered(size):
    return TensorDataset(torch.arange(size)[:, None], torch.arange(size))

def drawn():
    return torch.tensor([random.randrange(2**20), numpy.random.randint(2**20), int(torch.randint(2**20, ()))])

class Noisy(Dataset):
    reads = 0
    def __len__(self): return 24
    def __getitem__(self, index):
        Noisy.reads += 1
        numbers = drawn()
        return numbers, numbers.clone()

class NoisyHalf:
    def __len__(self): return 24
    def __getitem__(self, key): return (drawn(),)

class Turned(Dataset):
    classes = "abcd"
    def __len__(self): return 160
    def __getitem__(self, index):
        label = (index + int(drawn().sum())) % 4
        return torch.eye(4)[label], label

class OnlyInLoaders(Turned):
    def __getitem__(self, index):
        if torch.utils.data.get_worker_info() is None:
            os._exit(9)
        return super().__getitem__(index)

def net():  # knows every answer: the class is where the input is largest
    model = nn.Sequential(nn.Linear(4, 4, bias=False), nn.Linear(4, 4, bias=False))
    for layer in model:
        layer.weight.data = 2 * torch.eye(4)
    return model
"""
NOISY = {
    "pairs": "Noisy(), Noisy()",
    "splits": "Splits(*[Split(inputs=NoisyHalf(), targets=NoisyHalf(), size=24)] * 2)",
}


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(returned, before=""):
    Path("mine.py").write_text(f"{HEAD}\n{before}\ndef data():\n    return {returned}\n")


def load(returned, before="", **options):
    """Load the dataset as a new process would, with arbitrary global RNG state."""
    write(returned, before)
    random.seed()
    np.random.seed()
    torch.default_generator.seed()
    return datasets.load("mine.py:data", **options)


def values(samples, epoch=0):
    return [samples[epoch, index][0].tolist() for index in range(len(samples))]


def draws():
    return random.random(), np.random.rand(), torch.rand(()).item()


def seed_all(seed):
    random.seed(seed)
    np.random.seed(seed)
    torch.manual_seed(seed)


def test_random_split_matches_plain_pytorch_with_the_same_seed():
    splits = load("random_split(numbered(20), [15, 5])", seed=7)
    torch.manual_seed(7)
    train, val = random_split(range(20), [15, 5])
    assert (values(splits.train.targets), values(splits.val.targets)) == (list(train), list(val))


def test_module_level_randomness_depends_only_on_the_seed():
    first, again, other = (
        values(load("TensorDataset(TOP, TOP)", "TOP = drawn()[None]", seed=seed).train.inputs)[0] for seed in (1, 1, 2)
    )
    assert first == again and all(one != two for one, two in zip(first, other, strict=True))


@pytest.mark.parametrize("form", NOISY)
def test_per_sample_randomness_depends_on_seed_epoch_and_index_but_not_on_rank(form):
    first_stage, last_stage, reseeded = (load(NOISY[form], seed=seed) for seed in (3, 3, 4))
    inputs = values(first_stage.train.inputs, epoch=1)
    assert [last_stage.train.targets[1, index][0].tolist() for index in reversed(range(24))] == inputs[::-1]
    assert values(first_stage.val.inputs) == values(last_stage.val.targets)
    others = values(first_stage.train.inputs, 0) + values(reseeded.train.inputs, 1) + values(first_stage.val.inputs)
    numbers = [number for sample in inputs + others for number in sample]
    assert len(set(numbers)) == len(numbers)  # the three generators also differ from each other


def test_loading_and_reading_leave_the_global_generators_alone():
    write("Noisy()")
    seed_all(5)
    expected = draws()
    seed_all(5)
    values(datasets.load("mine.py:data").train.inputs)
    assert draws() == expected


@pytest.mark.integration
@pytest.mark.parametrize("workers", [1, 2])
def test_workers_forked_while_the_rng_lock_is_held_read_the_same_samples(workers):
    train = load("Noisy()").train
    plan = TrainSampler(size=24, batch_size=8)
    labels = [batch[0].tolist() for _, batch in MicrobatchFeed(train.targets, plan, stop_microbatch=6)]
    feed = MicrobatchFeed(train.inputs, plan, stop_microbatch=6, workers=workers, timeout_s=60)
    with GENERATOR_LOCK:
        assert [batch[0].tolist() for _, batch in feed] == labels
    feed.close()


def test_reader_threads_are_unaffected_by_stages_using_the_global_rngs():
    slow = "import time\nclass Slow(Noisy):\n    def __getitem__(self, index):\n        time.sleep(0.001)\n"
    slow += "        return super().__getitem__(index)"
    expected = values(load("Slow()", slow).train.inputs)
    found = []
    done = threading.Event()

    def stage(function):
        calls = SeededCaller(generators_of(torch.device("cpu")))
        while not done.wait(0.0002):
            calls.call(0, 1, function)

    stages = [threading.Thread(target=stage, args=(each,)) for each in (draws, random.random, np.random.rand)]
    ranks = [load("Slow()", slow).train.targets for _ in range(3)]
    readers = [threading.Thread(target=lambda rank=rank: found.append(values(rank))) for rank in ranks]
    for thread in stages + readers:
        thread.start()
    for thread in readers:
        thread.join(60)
    done.set()
    assert found == [expected] * 3


def test_inputs_and_targets_of_a_microbatch_share_one_read():
    counted = "class Counted(Noisy):\n    def __getitem__(self, index):\n        super().__getitem__(index)\n"
    train = load("Counted()", counted + "        return torch.tensor(Noisy.reads), 0").train
    before = int(train.inputs[9, 0][0])
    feed = MicrobatchFeed(train.inputs, TrainSampler(size=24, batch_size=8), stop_microbatch=3, targets=train.targets)
    assert torch.cat([batch[0] for _, batch in feed]).tolist() == list(range(before + 1, before + 25))
    assert int(train.inputs[9, 0][0]) == before + 25


def test_with_seeded_samples_wraps_only_datasets_that_use_randomness():
    class Drawn(Column):
        def __getitem__(self, key):
            return (torch.tensor(draws()),)

    task = tiny_task()
    assert with_seeded_samples(task, 0) is task
    half = Drawn(torch.zeros(5))
    seeded = with_seeded_samples(replace(task, train=Points(half, half, 5)), 0)
    assert values(seeded.train.inputs) == values(seeded.train.targets) != values(seeded.train.targets, epoch=1)
    assert seeded.val is task.val


def test_unseedable_rng_is_rejected_for_labels_but_allowed_for_inputs():
    private = "class Private(Turned):\n    rng = numpy.random.default_rng()\n    def __getitem__(self, index):\n"
    with pytest.raises(UserError, match="has a different label each time it is read"):
        load("Private()", private + "        return torch.zeros(1), self.rng.integers(1000)")
    assert load("Private()", private + "        return torch.tensor(self.rng.random()), 1").train.size == 160


@pytest.mark.parametrize(
    ("returned", "sizes", "warning"),
    [
        ("random_split(numbered(10), [0.8, 0.2])", (8, 2), ""),
        ("random_split(numbered(10), [10])", (10, None), ""),
        ("random_split(numbered(10), [10, 0])", (10, None), "validation set is empty"),
        ("random_split(numbered(10), [5, 3, 2])", (5, 3), "the third is not used"),
        ("tuple(random_split(numbered(10), [5, 3, 2]))", (5, 3), "the third is not used"),
        ("[numbered(4), None]", (4, None), ""),
        ("Subset(numbered(10), torch.randperm(10)[:4]), Subset(numbered(10), numpy.arange(3))", (4, 3), ""),
        ("numbered(3) + numbered(4)", (7, None), ""),
        ("StackDataset(torch.zeros(5, 2), [0, 1, 2, 3, 4])", (5, None), ""),
        ("{'train': numbered(5), 'test': numbered(2)}", (5, 2), ""),
        ("{'train': numbered(5), 'test': numbered(2), 'val': numbered(3)}", (5, 3), "not used: 'test'"),
        ("[list(numbered(5)), list(numbered(2))]", (5, 2), ""),
        ("list(numbered(2))", (2, None), ""),
        ("[((torch.ones(1), torch.ones(1)), (torch.ones(1), torch.ones(1)))] * 2", (2, None), ""),
    ],
)
def test_common_torch_dataset_containers_are_accepted(returned, sizes, warning):
    warnings = []
    splits = load(returned, warn=warnings.append)
    assert (splits.train.size, splits.val and splits.val.size) == sizes
    assert len(warnings) == bool(warning) and warning in "".join(warnings)


@pytest.mark.parametrize(
    ("returned", "message"),
    [
        ("random_split(numbered(8), [2] * 4)", "returns 4 data sets"),
        ("[(torch.ones(1), 'cat')]", "the label of sample 0 is 'cat'"),
        ("torch.utils.data.DataLoader(numbered(8))", "expected Splits, or one or two"),
    ],
)
def test_invalid_dataset_return_value_is_rejected(returned, message):
    with pytest.raises(UserError, match=message):
        load(returned)


@pytest.mark.parametrize(
    ("labels", "classes"),
    [
        (torch.tensor([0, 4, -100], dtype=torch.int32), 5),
        (torch.tensor([0.0, 4.0, 1.0], dtype=torch.float64), 5),
        (torch.tensor([[0], [4], [1]]), 5),
        (torch.full((3, 4), 0.25), 4),
    ],
)
def test_labels_keep_dtype_and_shape_and_determine_num_classes(labels, classes):
    train = load(f"TensorDataset(torch.ones(3, 2), torch.tensor({labels.tolist()}, dtype={labels.dtype}))").train
    found = torch.stack([train.targets[index][0] for index in range(3)])
    assert found.dtype == labels.dtype and torch.equal(found, labels) and train.num_classes == classes


def test_subset_num_classes_comes_from_its_labels_and_the_scan_stops_at_the_last_class():
    named = "class Named(list): classes = 'abc'\nNAMED = Named([(torch.ones(1), n) for n in (0, 1, 2, 9)])"
    assert load("Subset(NAMED, [0, 1])", named).train.num_classes == 2
    assert load("Subset(ConcatDataset([NAMED]), [0, 2, 3])", named).train.num_classes == 3  # the 9 is not reached


# ---- ranks compare their data


def labelled(labels):
    return Points(Column(labels), Column(labels), len(labels))


def test_fingerprint_detects_different_labels_but_tolerates_rounding():
    classes = torch.arange(1000) % 4
    fractions = torch.rand(1000, 3)
    for labels in (classes, classes.float(), fractions):
        mine = fingerprint(labelled(labels))
        assert same_labels(mine, fingerprint(labelled(labels.clone())))
        assert not same_labels(mine, fingerprint(labelled(labels.roll(1, 0))))
    assert same_labels(fingerprint(labelled(fractions)), fingerprint(labelled(fractions * (1 + 2e-7))))


@pytest.mark.parametrize("kind", ["images", "tokens"])
def test_a_built_in_data_set_is_not_wrapped_and_its_fingerprint_follows_its_labels(kind):
    one, again, other = (datasets.load("synthetic", kind=kind, seed=seed) for seed in (0, 0, 1))
    task = replace(tiny_task(), train=one.train, val=one.val)
    assert with_seeded_samples(task, 0) is task
    assert fingerprint(one.train) == fingerprint(again.train) != fingerprint(other.train)


def compare(reference, mine):
    """Run the check on rank 0, then on rank 1, with the first one's value sent as JSON."""
    sent = []
    for rank, task in enumerate((reference, mine)):
        world = SimpleNamespace(size=2, rank=rank, host=f"w{rank}", identity=SimpleNamespace(threads=False))
        others = SimpleNamespace(
            world=world,
            reference_value=lambda value: sent.append(json.dumps(value)) or json.loads(sent[0]),
            first_problem=lambda problem: problem,
            joined_late=False,
        )
        check_same_data(task, others)


def test_data_mismatch_error_names_both_ranks_and_hosts():
    task = tiny_task()
    compare(task, tiny_task())
    with pytest.raises(UserError, match=r"rank 0 \(w0\) has 44 training samples, but rank 1 \(w1\) has 40; "):
        compare(task, tiny_task(train_size=40))
    with pytest.raises(UserError, match=r"has 21 validation samples, but rank 1 \(w1\) has 0; "):
        compare(task, replace(task, val=None))
    with pytest.raises(UserError, match="different labels for the same validation samples"):
        compare(task, replace(task, val=Points.make(21, 3)))


def job(placement, *options, launcher="local", launcher_options=()):
    stages, pipelines = map(int, placement.split("x"))
    script = [sys.executable, str(ROOT / "train_resnet.py"), "--model", "mine.py:net", "--dataset", "mine.py:data"]
    script += ["--placement", placement, "--partition", "1,1" if stages == 2 else "2", "--batch-size", "8"]
    script += ["--epochs", "2", "--learning-rate", "1e-9", "--metrics", "metrics", *options]
    return heturun("-w", str(stages * pipelines), "--launcher", launcher, *launcher_options, *script, cwd=Path.cwd())


@thorough
@pytest.mark.integration
@pytest.mark.parametrize(
    ("launcher", "placement", "options"),
    [("threads", "2x2", ()), ("local", "2x1", ("--workers", "2")), ("local", "2x2", ("--preduce",))],
)
def test_perfect_model_has_full_accuracy_on_randomly_generated_samples(launcher, placement, options):
    kind = "OnlyInLoaders" if "--workers" in options else "Turned"
    write(f"random_split({kind}(), [128, 32])")
    done = job(placement, *options, launcher=launcher)
    assert done.returncode == 0, done.stderr
    lines = [json.loads(line) for line in Path("metrics").read_text().splitlines()]
    scored = [line for line in lines if "acc" in line]
    assert len({line["event"] for line in scored}) >= 2  # training and validation
    for line in scored:
        assert line["acc"] == 1 and line["loss"] == pytest.approx(math.log(1 + 3 * math.exp(-4)), abs=1e-5)


@thorough(except_cases=["2x1-*"])
@pytest.mark.integration
@pytest.mark.parametrize(("placement", "options"), [("2x1", ()), ("1x2", ("--preduce",))])
def test_ranks_with_different_labels_stop_the_job_with_one_line(placement, options):
    write("TensorDataset(torch.zeros(64, 4), (torch.arange(64) + int(os.environ['RANK'])) % 4)")
    done = job(placement, *options)
    assert done.returncode == 2, done.stderr
    assert "have different labels for the same training samples" in done.stderr.splitlines()[-1]
    assert "Traceback" not in done.stderr and "TRAIN" not in done.stdout


@pytest.mark.integration
@thorough
def test_a_rank_that_rejoins_with_fewer_samples_stays_out_and_the_other_finishes():
    dying = """
import time
RESTARTED = os.environ.get("HETURUN_INCARNATION", "0") != "0"
if RESTARTED:
    import atexit; atexit.register(lambda: open("refused", "w").close())
class Dying(Turned):
    reads = 0
    def __len__(self): return 152 if RESTARTED else 160
    def __getitem__(self, index):
        self.reads += 1
        if self.reads > 300:  # the job is training
            time.sleep(0 if os.path.exists("refused") else 0.05)
            if os.environ["RANK"] == "1":
                os.kill(os.getpid(), 9)
        return super().__getitem__(index)
"""
    write("Dying()", dying)
    done = job("1x2", "--preduce", "--epochs", "20", launcher_options=("--max-restarts", "1"))
    assert done.returncode == 0, done.stderr
    assert "pipeline 1 stays out" in done.stderr and "it has 152 training samples, but the job has 160" in done.stderr


def test_the_rows_of_a_tensor_are_read_as_whole_batches():
    split = "Split(inputs=TensorInputs(torch.arange(8.0).view(4, 2)), targets=Labels(torch.arange(4)), size=4)"
    train = load(f"Splits({split}, None)", "from pipeline.datasets.base import Labels, TensorInputs").train
    (inputs,) = train.inputs.together([(1, 3), (1, 0)])
    assert inputs.tolist() == [[6, 7], [0, 1]]
    assert train.inputs[1, 3][0].tolist() == [6, 7]
    assert train.targets[1, 3][0] == 3
