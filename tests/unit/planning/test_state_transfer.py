"""The time for a snapshot to reach a new layout, against hand-computed values."""

from dataclasses import replace

import pytest

from heturun.replan.replanner import Launch, Replanner
from pipeline.models.profile_file import BlockCost, LinkCost
from pipeline.placement import Placement, rgpu
from pipeline.replan.workload import Layout
from tests.unit.planning.test_replan import MB, workload


def launch(text, schedule="1f1b"):
    """Return the even layout of 24 blocks on pipelines such as "ab c", whose letters are their workers' hosts."""
    pipelines = text.split()
    per_worker = 2 if schedule == "1f1b-v" else 1
    stages = [len(hosts) * per_worker for hosts in pipelines]
    layout = Layout(tuple((24 // count,) * count for count in stages), (4,) * len(stages), schedule, per_worker)
    return Launch(Placement.of_pipelines("test", [[rgpu(host, 0) for host in hosts] for hosts in pipelines]), layout)


@pytest.mark.parametrize(
    ("running", "proposed", "lacking_frozen", "seconds"),
    [
        (launch("ab"), launch("ab"), {"b": 1.0}, 0),
        (launch("a"), launch("a b"), {}, 24 * 3),
        (launch("a"), launch("a b c"), {}, 2 * 24 * 3),
        (launch("a"), launch("a b"), {"b": 1.0}, 24 * 3 + 24 * 100),
        (launch("a"), launch("ab"), {"b": 0.5}, 24 * 3 + 12 * 50),
        (launch("ab"), launch("ac"), {}, 12 * 3),
        (launch("ab"), launch("ab c"), {}, 2 * 12 * 3),
        (launch("ab", "1f1b-v"), launch("ab"), {"a": 1.0}, 12 * 3 + 6 * 100),
    ],
)
def test_a_block_has_3_mb_of_state_and_100_frozen_on_links_of_1_mb_per_s(running, proposed, lacking_frozen, seconds):
    blocks = tuple(BlockCost(f"b{n}", 0.001, 0.002, 8, 101 * MB, 8, 0, frozen_bytes=100 * MB) for n in range(24))
    links = tuple(LinkCost(*pair, (1, MB), (1e-6, 1.0)) for pair in ("ab", "ac", "bc"))
    job = workload(moments=2.0)
    replanner = Replanner(running)
    replanner.workload = replace(job, profile=replace(job.profile, costs=blocks, links=links)).to_json()
    assert replanner.transfer_s(proposed, lacking_frozen) == pytest.approx(seconds, rel=1e-3)
