"""The named --hetero presets: their effect on a layout over simulated time."""

import subprocess
from pathlib import Path
from statistics import mean
from threading import Event

import pytest

from heturun.commands import compare
from heturun.compare.scenarios import expand_scenarios
from heturun.compare.variants import parse_variants
from pipeline.core.actions import Action, Op
from pipeline.core.options.hetero_presets import PROFILES
from pipeline.errors import UserError
from pipeline.hetero.load import read_profile
from pipeline.hetero.preemption import PreemptibleMachine
from pipeline.hetero.slowdowns import Slowdowns, check_places
from pipeline.placement import Place
from pipeline.settings import Settings
from pipeline.sync.registry import SYNCHRONISERS
from tests.conftest import ROOT, thorough
from tests.helpers.heturun_jobs import HETURUN, clean_environment

PLACES = [Place(pipeline, stage, f"w{pipeline // 2}") for pipeline in range(4) for stage in range(3)]
HOUR = 3600.0


def shipped(name: str, seed: int = 0) -> Slowdowns:
    profile = read_profile(name)
    check_places(profile, PLACES)
    return profile.on(PLACES, seed=seed)


def place(pipeline: int, stage: int = 0) -> Place:
    return PLACES[3 * pipeline + stage]


def factors(profile: Slowdowns, pipeline: int, *, hours: int) -> list[float]:
    """Sample a pipeline's slowdown factor every ten seconds."""
    return [profile.factor(place(pipeline), at_s) for at_s in range(0, hours * 3600, 10)]


def test_preset_names_match_the_config_files() -> None:
    files = {path.stem for path in (ROOT / "config" / "hetero").glob("*.yml")}
    assert set(PROFILES) == files
    for name in PROFILES:
        assert Settings(hetero=f"{name}:scale=60").hetero and shipped(name) != Slowdowns()


def test_presets_are_found_from_any_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert read_profile("gc").pauses


@pytest.mark.parametrize("text", ["gc:pace=3", "gc:scale=0", "gc:scale=fast", "gc:scale=inf"])
def test_invalid_scale_is_rejected(text: str) -> None:
    with pytest.raises(UserError, match=f"--hetero {text}: expected NAME, or NAME:scale=60"):
        Settings(hetero=text)


def test_the_last_stage_is_the_heavy_one_whatever_the_layout() -> None:
    for places in (PLACES, PLACES[:1], PLACES[:2]):
        profile = read_profile("last_stage").on(places, seed=0)
        slowed = [where.stage for where in places if profile.factor(where, 0.0) > 1]
        assert set(slowed) == {max(where.stage for where in places)}


def test_gc_pauses_every_50_to_100_microbatches_independently_per_worker() -> None:
    profile = shipped("gc")

    def pauses(where: Place) -> dict[int, float]:
        found = {n: profile.pause_before(where, Action(Op.FORWARD, n), 0) for n in range(10_000)}
        return {n: seconds for n, seconds in found.items() if seconds}

    here = pauses(place(0))
    there = pauses(place(0, 1))
    gaps = [later - earlier for earlier, later in zip(list(here)[:-1], list(here)[1:], strict=True)]
    assert min(gaps) >= 50 and max(gaps) <= 100 and set(here) != set(there)
    assert all(0.15 <= seconds <= 0.3 for seconds in here.values())
    assert not profile.pause_before(place(0), Action(Op.BACKWARD, next(iter(here))), 0)


def test_sequence_lengths_have_p95_a_third_above_the_mean_and_are_shared_by_stages() -> None:
    profile = shipped("sequences")
    lengths = [profile.length(place(1), n) for n in range(20_000)]
    assert sorted(lengths)[19_000] / mean(lengths) == pytest.approx(1.34, abs=0.03) and min(lengths) == 1.0
    assert lengths[:50] == [profile.length(place(1, 2), n) for n in range(50)]
    assert lengths[:50] != [profile.length(place(2), n) for n in range(50)]
    assert profile.stretch(place(1), 2.0, 2.0, microbatch=7) == pytest.approx(2.0 * (lengths[7] - 1))


def test_scale_compresses_time() -> None:
    day = shipped("neighbours")
    minutes = shipped("neighbours:scale=60")
    for pipeline in range(4):
        for at_s in range(0, 24 * 3600, 97):
            assert day.factor(place(pipeline), at_s + 0.5) == minutes.factor(place(pipeline), (at_s + 0.5) / 60)
    assert shipped("bad_worker:scale=60").factor(place(3), 11.0) == 3.04 != shipped("bad_worker").factor(place(3), 11.0)


@thorough
def test_noisy_neighbours_are_mostly_absent_and_depend_on_the_seed() -> None:
    found = [factors(shipped("neighbours"), pipeline, hours=48) for pipeline in range(4)]
    alone = mean(factor == 1.0 for each in found for factor in each)
    assert 0.5 < alone < 0.95 and max(map(max, found)) > 2.2 and found[0] != found[1]
    assert found[0] != factors(shipped("neighbours", seed=1), 0, hours=48)


@thorough
def test_a_link_flaps_for_a_twentieth_of_the_time() -> None:
    profile = shipped("flapping")
    rates = [profile.bandwidth(place(0), place(0, 1), at_s / 2) or 0.0 for at_s in range(2 * 24 * 3600)]
    best = max(rates)
    slow = [best / rate for rate in rates if rate < best]
    assert len(slow) / len(rates) == pytest.approx(0.05, abs=0.01) and min(slow) >= 4 and max(slow) <= 10


@pytest.mark.parametrize("name", ["bad_worker", "neighbours", "spot", "flapping"])
def test_first_s_is_the_time_of_the_first_slowdown(name: str) -> None:
    profile = shipped(name)
    first_s = profile.first_s(PLACES)

    def calm(at_s: float) -> bool:
        links = [(a, b) for a in PLACES for b in PLACES if a.pipeline == b.pipeline and a is not b]
        slow = any(profile.factor(where, at_s) > 1 for where in PLACES)
        slow |= any(profile.bandwidth(a, b, at_s) != profile.bandwidth(a, b) for a, b in links)
        return not slow and all(
            lifetime is None or lifetime.stays_s > at_s for lifetime in (profile.lifetime(p, 0) for p in PLACES)
        )

    assert all(calm(first_s * share / 50) for share in range(50)) and not calm(first_s + 1e-6)


def test_spot_instances_stay_for_hours_and_are_away_for_minutes_but_the_first_stays() -> None:
    profile = shipped("spot")
    lives = [profile.lifetime(place(1), number) for number in range(3000)]
    assert profile.lifetime(place(0), 0) is None and profile.lifetime(place(1, 2), 5) == lives[5]
    assert lives[0] is not None and lives[0].away_s == 0
    assert mean(lifetime.stays_s for lifetime in lives if lifetime) == pytest.approx(2.6 * HOUR, rel=0.1)
    assert all(180 <= lifetime.away_s <= 600 for lifetime in lives[1:] if lifetime)


def test_preemption_ends_a_training_process_and_delays_its_restart() -> None:
    profile = shipped("spot:scale=1000000")
    waits = list[float]()
    ended = Event()
    lease = PreemptibleMachine(profile, place(1), {"HETURUN_INCARNATION": "2"}, end=ended.set, wait=waits.append)
    lease.come_back()
    lifetime = profile.lifetime(place(1), 2)
    assert lifetime is not None and waits == [lifetime.away_s]
    with lease.until_preempted():
        assert ended.wait(60)
    late = Event()
    trained = Event()
    with PreemptibleMachine(shipped("spot"), place(1), {}, end=late.set, trained=trained.set).until_preempted():
        assert not trained.is_set()
    assert trained.is_set() and not late.is_set()
    with pytest.raises(UserError, match="use another launcher"):
        PreemptibleMachine(profile, place(0), {}, threads=True)


def test_all_expands_to_every_synchroniser_and_every_preset() -> None:
    variants = {each.label: each.options for each in parse_variants(["all"], ["--momentum", "0.5"])}
    assert list(variants) == list(SYNCHRONISERS)
    assert variants["relaysum"] == ("--sync", "relaysum", "--topology", "chain")
    assert variants["signum"] == ("--sync", "signum")  # the command has a momentum
    assert expand_scenarios(["slow:factor=2", "all"]) == ["slow:factor=2", "0", *PROFILES]


def test_all_skips_presets_that_do_not_apply_to_the_job(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    def profiles(placement: str, *more: str) -> set[str]:
        command = ["--", "python3", str(ROOT / "train_resnet.py"), "--placement", placement]
        options = ["-w", "4", "--run", "preduce", "--hetero", "all", "--dry-run", "--out", str(tmp_path), *more]
        compare.main([*options, *command])
        words = capsys.readouterr().out.split()
        return {words[place + 1] for place, word in enumerate(words) if word == "--hetero"}

    here = {*PROFILES} - {"busy_host"}  # it selects host w1
    assert profiles("2x2") == here
    assert profiles("1x4") == here - {"flapping"}  # it slows links between stages
    assert profiles("2x2", "--launcher", "threads") == here - {"spot"}  # it ends processes


@pytest.mark.integration
@thorough
@pytest.mark.forkable
def test_job_on_spot_instances_restarts_lost_pipelines_and_succeeds(tmp_path: Path) -> None:
    emulated = ("--placement", "1x3", "--preduce", "--pipeline", "dp", "--emulate", "5,10", "--dataset", "synthetic")
    files = ("--out", f"{tmp_path}/out", "--runs", f"{tmp_path}/runs")
    training = ("train_resnet.py", *emulated, *files, "--batch-size", "8", "--max-steps", "600")
    launcher = ("-w", "3", "--launcher", "local", "--max-restarts", "9")
    command = [*HETURUN, *launcher, "python3", *training, "--hetero", "spot:scale=1000"]
    done = subprocess.run(command, cwd=ROOT, env=clean_environment(), capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr
    assert "is lost: " in done.stderr and "starts again" in done.stderr, done.stderr
