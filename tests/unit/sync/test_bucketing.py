"""--compress-together: bucketing of parameters, for the synchronisers that otherwise compress each separately."""

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Size

from pipeline.errors import UserError
from pipeline.settings import Settings
from pipeline.sync.compression.error_feedback import ErrorFeedbackCodec
from pipeline.sync.compression.per_parameter import PerParameterCodec, buckets
from pipeline.sync.compression.sign import ScaledSign
from pipeline.sync.protocol import Part
from pipeline.sync.registry import BUCKETING, SYNCHRONISERS
from tests.conftest import thorough
from tests.helpers.threaded_jobs import train_here
from tests.integration.test_jobs import final

PARTS = (Part("weight", Size((2, 3)), 0), Part("bias", Size((3,)), 16))
PARAMETER_INDICES = [0, 1, 2, 3, 4, 5, 16, 17, 18]
COMPRESSORS = {"dgc": "top-k:0.1", "ecd_psgd": "qsgd:8"}


def test_bucket_excludes_padding_between_parameters() -> None:
    numbers = torch.arange(9.0) - 3
    x = torch.zeros(32)
    x[PARAMETER_INDICES] = numbers
    padded = ErrorFeedbackCodec(ScaledSign(), x, buckets(PARTS, least=99))
    dense = ErrorFeedbackCodec(ScaledSign(), numbers)
    for _ in range(3):
        sent = padded.encode(x)
        wanted = dense.encode(numbers)
        assert all(map(torch.equal, sent, wanted))
        for wide, narrow in ((padded.decode(sent, x), dense.decode(wanted, numbers)), (padded.error(), dense.error())):
            assert wide is not None and narrow is not None
            assert torch.equal(wide[PARAMETER_INDICES], narrow) and wide.count_nonzero() == narrow.count_nonzero()


def test_non_finite_value_in_a_bucket_is_reported_by_parameter_name() -> None:
    x = torch.zeros(32)
    x[17] = torch.nan
    with pytest.raises(UserError, match=r"^1 of 3 elements of bias's"):
        PerParameterCodec(ScaledSign(), x, buckets(PARTS, least=99)).encode(x)


@thorough(except_cases=["ef_sgd"])
@pytest.mark.parametrize("name", BUCKETING)
def test_bucketing_changes_the_result_and_resumes_bitwise(tmp_path: Path, name: str) -> None:
    options: dict[str, Any] = {"sync": name, "compressor": COMPRESSORS.get(name), "task": {"train_size": 160}}
    options |= {"pipelines": 2, "epochs": 1, "validate_every": 0, "checkpoint_every": 5}

    def final_state(run: str, **more: Any) -> list[torch.Tensor]:
        train_here(tmp_path / run, checkpoint=str(tmp_path / run / "ck"), **options, **more)
        return [tensor for _, tensor in sorted(final(tmp_path / run / "ck").items())]

    whole = final_state("whole", compress_together=10_000)
    middle = str(tmp_path / "whole" / "ck" / "step-00000005")
    assert all(map(torch.equal, whole, final_state("resumed", compress_together=10_000, resume=middle)))
    assert not all(map(torch.equal, whole, final_state("apart", resume=middle)))


@pytest.mark.parametrize("name", [name for name in SYNCHRONISERS if name not in BUCKETING])
def test_synchronisers_without_bucketing_reject_the_flag(name: str) -> None:
    with pytest.raises(UserError, match=r"^--compress-together does not work with .*; remove it, or choose --"):
        Settings(sync=name, compress_together=100)


def test_bucketing_rejects_low_rank_compression() -> None:
    with pytest.raises(UserError, match="the buckets are flat; remove one of them"):
        Settings(sync="ef_sgd", compressor="low-rank:2", compress_together=100)
