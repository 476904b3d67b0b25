"""I/O errors while samples are read: retried, and then reported as a fault that names the sample."""

import errno
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from PIL import Image

from pipeline.core.error_report import BAD_SAMPLE, report_of
from pipeline.datasets.image_io import decode, to_rgb
from pipeline.errors import SampleReadError, UserError
from pipeline.loading import read_retry
from pipeline.loading.batch_source import BatchSource
from pipeline.loading.collate import Collator
from pipeline.loading.loader import MicrobatchFeed
from pipeline.loading.sampler import ValidationSampler


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(read_retry, "PAUSES_S", (0.0, 0.0, 0.0))


def os_error(number: int = errno.ESTALE) -> OSError:
    return OSError(number, os.strerror(number))


class Flaky:
    """The numbers 0 to 5; reading 3 raises `errors` first."""

    def __init__(self, *errors: Exception) -> None:
        self.errors = list(errors)

    def __len__(self) -> int:
        return 6

    def __getitem__(self, key: Any) -> tuple[torch.Tensor]:
        index = key[1] if isinstance(key, tuple) else key
        if index == 3 and self.errors:
            raise self.errors.pop(0)
        return (torch.tensor(index),)


class FlakyStream:
    def __init__(self, *errors: Exception) -> None:
        self._samples = Flaky(*errors)

    def __iter__(self) -> Iterator[tuple[torch.Tensor]]:
        return (self._samples[index] for index in range(6))


def fed(samples: Any, workers: int = 0) -> list[int]:
    feed = MicrobatchFeed(samples, ValidationSampler(size=6, batch_size=2), workers=workers)
    return [number for _, (batch,) in feed for number in batch.tolist()]


def batched(data: Any) -> list[int]:
    source = BatchSource(data, Collator(lambda samples: torch.stack([each for (each,) in samples]), None))
    return [int(number) for number in source.batch([(0, index) for index in range(6)])]


def test_passing_errors_change_no_sample() -> None:
    errors = os_error(), TimeoutError(), os_error(errno.ENOENT)
    assert fed(Flaky(*errors)) == batched(Flaky(*errors)) == batched(FlakyStream(*errors)) == list(range(6))


@pytest.mark.parametrize("workers", [0, pytest.param(1, marks=pytest.mark.integration)])
def test_lasting_error_is_a_fault_that_names_the_sample(workers: int) -> None:
    with pytest.raises(SampleReadError, match=r"^sample 3 cannot be read \(.*Stale file handle\)"):
        fed(Flaky(*[os_error()] * 4), workers)


def test_iterator_that_cannot_start_again_reports_its_io_error() -> None:
    with pytest.raises(SampleReadError, match="sample 3 cannot be read"):
        batched(iter(FlakyStream(os_error())))


def test_other_errors_are_not_retried_and_get_a_note() -> None:
    with pytest.raises(KeyError) as raised:
        batched(Flaky(KeyError("label")))
    assert raised.value.__notes__ == ["while reading sample 3: KeyError('label')"]


def test_image_on_a_failing_disk_is_a_fault_but_a_damaged_or_missing_one_a_usage_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def read() -> None:
        read_retry.read_sample(lambda: decode(tmp_path / "a.png", place="a.png", convert=to_rgb), lambda: "sample 0")

    def fail(source: Path) -> None:
        raise os_error(errno.EIO)

    with pytest.raises(UserError, match="No such file"):
        read()
    (tmp_path / "a.png").write_text("text")
    with pytest.raises(UserError, match="not a readable image"):
        read()
    monkeypatch.setattr(Image, "open", fail)
    with pytest.raises(SampleReadError, match=r"a\.png: cannot be read \(Input/output error\)"):
        read()


class ReadTimeout(Exception):
    """As httpx has it."""


@pytest.mark.parametrize(
    "read", [fed, batched, pytest.param(lambda data: fed(data, 1), marks=pytest.mark.integration, id="process")]
)
def test_sample_is_blamed_only_if_others_can_be_read_and_never_for_the_network(read):
    class HalfMounted(Flaky):
        def __getitem__(self, key):
            index = key[1] if isinstance(key, tuple) else key
            return super().__getitem__(min(index, 3))

    def report(samples):
        with pytest.raises((OSError, KeyError, UserError, ReadTimeout)) as raised:
            read(samples)
        return report_of(raised.value)

    for error in (OSError("truncated"), KeyError("label"), os_error(errno.ENOENT), UserError("sample 3 is empty")):
        assert not report(HalfMounted(*[error] * 99)).is_a(BAD_SAMPLE)
        alone = report(Flaky(*[error] * 99))
        assert alone.is_a(BAD_SAMPLE) and alone.message.startswith("sample 3 ")
    for error in (TimeoutError(), ConnectionResetError(), os_error(), ReadTimeout()):
        assert not report(Flaky(*[error] * 99)).is_a(BAD_SAMPLE)
