"""One pipeline's reading of a Trainer's stream: what it keeps of raw samples, and how its portion changes."""

import io
import os
import random
from contextlib import closing
from itertools import islice
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image
from torch.utils.data import DataLoader, IterableDataset

from pipeline.errors import SampleReadError
from pipeline.loading.copies import sample_digest
from tests.conftest import thorough
from tests.helpers.log_capture import logged_lines

pytest.importorskip("accelerate")
transformers = pytest.importorskip("transformers")

from pipeline.hf_trainer.batches import Batch, KeepingCollator  # noqa: E402
from pipeline.hf_trainer.kept_samples import copies_of, sealed  # noqa: E402
from pipeline.hf_trainer.loader_processes import options_of_loader, read_aside  # noqa: E402
from pipeline.hf_trainer.own_rows import EVERYTHING, Portion, StreamRows  # noqa: E402


def arguments(**values):
    return transformers.TrainingArguments("unused", use_cpu=True, report_to=[], **values)


def opened(seed, format="JPEG", length=None):
    file = io.BytesIO()
    Image.fromarray(np.random.default_rng(seed).integers(256, size=(32, 32, 3), dtype=np.uint8)).save(file, format)
    return Image.open(io.BytesIO(file.getvalue()[:length]))


@pytest.mark.parametrize("format", ["JPEG", "PNG", "WEBP", "TIFF", "GIF"])
def test_an_opened_image_is_compared_and_copied_without_being_decoded(format):
    image = opened(0, format)
    position = image.fp.tell()
    assert sample_digest(image) == sample_digest(opened(0, format)) != sample_digest(opened(1, format))
    (copy,) = copies_of(sealed([image]))
    assert image._im is None and copy._im is None and image.fp.tell() == position
    assert copy.tobytes() == image.tobytes() == opened(0, format).tobytes()


def test_a_truncated_image_raises_only_in_the_collator():
    image = opened(0, length=900)
    assert sample_digest(image) is not None
    for each in (*copies_of(sealed([image])), image):
        with pytest.raises(OSError, match="truncated"):
            each.load()


def test_a_checksum_consumes_nothing_and_never_raises():
    class Lazy(dict):
        def __getitem__(self, key):
            raise AssertionError("loaded")

    file = io.BytesIO(b"abc")
    assert sample_digest(Lazy(file=file)) == sample_digest({"file": b"abc"})
    assert file.read() == b"abc"
    letters = iter("abc")
    cyclic = []
    cyclic.append(cyclic)
    assert [sample_digest(each) for each in (file.close() or [file], [letters], cyclic)] == [None] * 3
    assert list(letters) == ["a", "b", "c"]


def raw(index):
    return {"file": io.BytesIO(bytes([index])), "meta": {"index": index}, "count": torch.zeros(())}


def consume(samples):
    indices = [sample["meta"].pop("index") for sample in samples]
    assert [sample["file"].read()[0] for sample in samples] == indices
    assert all(sample["count"].add_(1) == 1 for sample in samples)
    return {"indices": torch.tensor(indices)}


def test_each_part_of_a_packed_batch_is_collated_from_unchanged_samples():
    def pack(samples):
        return {"indices": consume(samples)["indices"][None]}

    batch = Batch(KeepingCollator(pack, seals=True)([raw(index) for index in range(4)]), pack, dict)
    assert [batch.part(rows)["indices"].tolist() for rows in ([0, 1], [1, 2], [1, 1])] == [[[0, 1]], [[1, 2]], [[1, 1]]]


class Shuffled(IterableDataset):
    """Shuffles its list in place. A second loader process has no samples, and the first and third have unequal ones."""

    def __init__(self, shuffle=None):
        self.indices = list(range(40))
        self.shuffle = shuffle

    def __iter__(self):
        (self.shuffle or random.shuffle)(self.indices)
        worker = torch.utils.data.get_worker_info()
        count = 40 if worker is None else (40, 0, 12)[worker.id]
        return map(raw, self.indices[:count])


def read_with_new_portion(loader, *, after):
    """Return the indices of all batches, of which a pipeline has the first half, and later the last three quarters."""
    with closing(StreamRows(loader, consume, arguments(), is_resumed=False)) as rows:
        rows.begin_epoch((0, 0, 0), 0)
        rows.take_portion(Portion(0, 2, 2))
        of_loop = iter(rows.loader)
        loaded = list(islice(rows.batches(of_loop), after))
        whole = rows.whole(loaded[0][1])
        assert None not in rows.digests(loaded[0][1])
        rows.take_portion(Portion(1, 3, 0))
        loaded += rows.batches(of_loop)
    if loader.num_workers:
        assert all(request.samples is None for _, request in loaded if request.place.turn)
    return whole["indices"].tolist(), [inputs["indices"].tolist() for inputs, _ in loaded]


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:This DataLoader will create")
@thorough(except_cases=["0-*"])
@pytest.mark.parametrize(("workers", "after"), [(0, 3), (3, 1), (3, 8)])
def test_a_new_portion_goes_on_with_the_same_batches(workers, after):
    def loader():
        transformers.set_seed(0)
        return DataLoader(Shuffled(), 4, collate_fn=consume, num_workers=workers)

    plain = [batch["indices"].tolist() for batch in loader()]
    state = torch.get_rng_state()
    with logged_lines() as lines:
        whole, own = read_with_new_portion(loader(), after=after)
    assert whole == plain[0]
    assert own == [batch[:2] for batch in plain[:after]] + [batch[1:] for batch in plain[after:]]
    assert torch.equal(torch.get_rng_state(), state) and not lines


@pytest.mark.integration
@thorough
def test_a_stream_that_comes_in_another_order_when_it_is_started_again_gets_a_warning(set_start_method):
    set_start_method("fork")  # the generator cannot be pickled
    loader = DataLoader(Shuffled(random.SystemRandom().shuffle), 4, collate_fn=consume, num_workers=1)
    with logged_lines() as lines:
        read_with_new_portion(loader, after=3)
    assert sum("may miss or repeat" in line for line in lines) == 1


class Shards(IterableDataset):
    """Each pass has another order of its three shards, as if they were shuffled without a seed."""

    def __iter__(self):
        with open("passes", "a") as file:
            file.write("x")
        order = [(0, 1, 2), (1, 0, 2), (0, 2, 1)][len(Path("passes").read_text()) - 1]
        return (raw(8 * shard + index) for shard in order for index in range(8))


@pytest.mark.integration
@thorough
def test_whole_batches_follow_from_a_pass_that_begins_with_the_trained_samples(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("pipeline.hf_trainer.own_rows.SAME_START_S", 300)
    loader = DataLoader(Shards(), 4, collate_fn=consume, num_workers=1)
    with closing(StreamRows(loader, consume, arguments(), is_resumed=False)) as rows, logged_lines() as lines:
        rows.begin_epoch((0, 0, 0), 0)
        rows.take_portion(Portion(0, 2, 2))
        of_loop = iter(rows.loader)
        *_, (_, third) = islice(rows.batches(of_loop), 3)
        rows.take_portion(EVERYTHING)
        rest = rows.again([third]) + [inputs for inputs, _ in rows.batches(of_loop)]
    assert torch.cat([inputs["indices"] for inputs in rest]).tolist() == [*range(16, 24), *range(8, 16)]
    assert not lines


@pytest.mark.parametrize(("given", "expected"), [(None, "spawn"), ("fork", "fork")])
def test_the_side_process_starts_as_the_loaders_own_do(given, expected, set_start_method):
    set_start_method("spawn")
    options = options_of_loader(arguments(), DataLoader([0], num_workers=1, multiprocessing_context=given))
    assert options.context.get_start_method() == expected


@pytest.mark.integration
@thorough
def test_the_side_process_has_the_timeout_of_the_job():
    def read_silent_pipe():
        os.read(os.pipe()[0], 1)

    loader = DataLoader([0], num_workers=1, multiprocessing_context="fork")
    with pytest.raises(SampleReadError, match=r"sent nothing for 2 s.* in read_silent_pipe"):
        read_aside(options_of_loader(arguments(ddp_timeout=2), loader), read_silent_pipe)
