"""`heturun simulate` with --replan, with a cluster file's GPUs, and with a profile of another batch size."""

import json

import pytest

from heturun.__main__ import main
from pipeline.models.profile_file import BlockCost, Conditions, Profile, ProfiledData, save_profile
from tests.conftest import ROOT

SAMPLE_S = 0.12  # through all 12 blocks
SLOW_FIRST = [{"name": "card", "speed": 1 / 3}, {"name": "card", "speed": 1}]


@pytest.fixture
def simulate(tmp_path, capsys):
    blocks = tuple(BlockCost(f"block{number}", 0.02, 0.06, 8, 4000) for number in range(12))
    data = ProfiledData(("float32",), tied=())
    save_profile(tmp_path / "p.json", Profile(Conditions("own", 8, "4", "cuda", "float32"), blocks, data=data))

    def run(flags, *, gpus=2, options=""):
        nodes = [{"host": "w0", "workers": 2, "chief": True, "gpus": gpus}]
        (tmp_path / "c.yml").write_text(json.dumps({"nodes": nodes}))
        files = ["-c", str(tmp_path / "c.yml"), "--profile", str(tmp_path / "p.json")]
        job = f"--model own.py:model --device cuda --max-steps 3 {flags}"
        command = ["python3", str(ROOT / "train_resnet.py"), *job.split()]
        assert main(["simulate", "--json", *files, *options.split(), "--", *command]) == 0
        return json.loads(capsys.readouterr().out)

    return run


def gpus_worth(prediction):
    return pytest.approx(prediction["samples_per_s"] * SAMPLE_S, rel=0.02)


@pytest.mark.parametrize("batch", ["--batch-size 64", "--batch-size 10 --pipeline 1f1b --microbatches 4"])
def test_a_profile_of_another_batch_size_is_scaled_and_the_report_says_so(simulate, batch):
    prediction = simulate(f"--placement 1x2 {batch}")
    assert gpus_worth(prediction) == 2
    assert "the profile has micro-batches of 8 samples" in prediction["notes"][0]


@pytest.mark.parametrize(("slowdown", "gpus"), [("--hetero slow:pipeline=0,factor=3", 2), ("", SLOW_FIRST)])
def test_replan_gets_all_the_work_that_a_slow_replica_can_do(simulate, slowdown, gpus):
    flags = f"--placement 1x2 --pipeline dp --batch-size 8 --global-batch 32 {slowdown}"
    assert gpus_worth(simulate(flags, gpus=gpus)) == 2 / 3
    replanned = simulate(f"{flags} --replan --replan-after 5", gpus=gpus)
    assert gpus_worth(replanned) == 1 + 1 / 3
    assert replanned["samples_per_s"] * replanned["seconds"] == pytest.approx(3 * 32)
    assert simulate(flags, gpus=gpus, options="--replan") == replanned


def test_replan_leaves_equal_devices_as_they_are(simulate):
    flags = "--placement 2x1 --pipeline 1f1b --batch-size 32"
    plain = simulate(flags)
    assert simulate(f"{flags} --replan") == plain | {"notes": ["--replan keeps this layout", *plain["notes"]]}


def test_replan_takes_an_emulated_model(simulate):
    flags = "--placement 2x1 --pipeline 1f1b --emulate 20,40,1 --emulate-blocks 8 --hetero slow:stage=1,factor=3"
    assert simulate(f"{flags} --replan")["samples_per_s"] > 1.5 * simulate(flags)["samples_per_s"]


def test_the_first_cut_favours_a_slow_card_only_if_it_has_another_name(simulate):
    flags = "--placement 2x1 --pipeline 1f1b --batch-size 64 --microbatches 8"
    renamed = [SLOW_FIRST[0] | {"name": "other"}, SLOW_FIRST[1]]
    assert simulate(flags, gpus=SLOW_FIRST) == simulate(f"{flags} --partition 6,6", gpus=SLOW_FIRST)
    assert simulate(flags, gpus=renamed) == simulate(f"{flags} --partition 3,9", gpus=renamed)


@pytest.mark.parametrize(("memory_gb", "fits"), [(1, True), (1e-5, False)])
def test_the_report_says_whether_the_job_fits(simulate, memory_gb, fits):
    assert simulate("--placement 1x2 --batch-size 8", gpus=[{"memory_gb": memory_gb}] * 2)["fits"] is fits
