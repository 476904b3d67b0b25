"""`--hetero link:between=replicas` in real jobs: the weights of separate hosts, and at least the time of the bytes."""

import json
import os
from pathlib import Path
from unittest import mock

import pytest
import torch

import heturun
from tests.conftest import thorough
from tests.helpers.plugins.scenarios import scenario
from tests.helpers.scripts.codec_script import BATCH_SIZE, UPDATES, Model, assert_int8_was_sent, fit, reference, rows

FAST = "--hetero link:between=replicas,bandwidth=10Gbit"
WIDTH = 128
STAGE_BYTES = 2 * WIDTH * WIDTH * 4
STAGE_S = 0.15  # in which the link carries them


def with_flags(flags):
    return mock.patch.dict(os.environ, {"HETURUN_ARGS": flags})


@scenario("2x2")
@pytest.mark.parametrize(
    ("flags", "hosts"),
    [("--placement 2x2", "ab"), ("--placement 1x4", "abcd"), ("--placement 1+3 --batch-size 4,8", "abb")],
)
def test_int8_acts_as_between_hosts(flags, hosts):
    with with_flags(f"{flags} {FAST}"):
        result = fit(len(hosts) * BATCH_SIZE, argv=[])
    if result.is_main:
        assert_int8_was_sent(result.weights, hosts)


@scenario("2x2")
def test_the_link_changes_no_exact_result():
    with with_flags(f"--placement 2x2 {FAST}"):
        result = fit(2 * BATCH_SIZE, argv=[], compressor=None)
    if result.is_main:
        torch.testing.assert_close(dict(result.weights), reference("ab", exact_updates=UPDATES), atol=1e-12, rtol=0)


@thorough(except_cases=["allreduce", "local_sgd"])
@scenario("2x2")
@pytest.mark.parametrize(
    ("flags", "stages_sent"),
    [
        pytest.param("", 1, id="allreduce"),
        pytest.param("--local-sgd --local-steps 1", 1, id="local_sgd"),
        pytest.param("--sync d_psgd", 1, id="gossip"),
        pytest.param("--sync dist_sync", 2, id="servers"),
    ],
)
def test_an_update_takes_at_least_the_time_of_its_bytes(flags, stages_sent):
    model = Model(WIDTH, torch.float32)
    data = rows(2 * UPDATES * BATCH_SIZE, WIDTH, torch.float32)
    link = f"--hetero link:between=replicas,bandwidth={STAGE_BYTES / STAGE_S / 1e6}MB"
    with with_flags(f"--placement 2x2 --pipeline 1f1b --microbatches 1 {link} {flags}"):
        result = heturun.fit(
            model, data, optimizer="sgd", learning_rate=0.01, batch_size=BATCH_SIZE, argv=["--out", "linked"]
        )
    if result.is_main:
        seconds = json.loads(Path("linked/summary.json").read_text())["totals"]["seconds"]
        assert seconds >= (UPDATES - 1) * stages_sent * STAGE_S
