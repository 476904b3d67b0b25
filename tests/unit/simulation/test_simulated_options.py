"""Each option of the scripts is simulated, or cannot affect the time, or is named when it is given."""

import json

import pytest

from heturun.__main__ import main
from pipeline.analysis.simulated_options import OF_THE_BLOCKS, SIMULATED, WITHOUT_EFFECT_ON_TIME, describe_unsimulated
from pipeline.core.options.flags import option
from pipeline.settings import FLAGS, Settings
from tests.conftest import ROOT, thorough

CLUSTER = "nodes:\n  - {host: w0, workers: 4, servers: 1, chief: true}\n  - {host: w1, workers: 4, servers: 1}\n"
LAYOUTS = """
from pipeline.placement import rcpu

stage_per_host = [[rcpu(host, index) for index in range(4)] for host in ("w0", "w1")]
"""
SITUATIONS = ROOT / "bench/situations"
SHORT = "--batch-size 8 --max-steps 12"
JOBS = {
    "emulated": f"-c cluster.yml -- {ROOT}/train_resnet.py --emulate 10,20,5 --placement 2x4 {SHORT}",
    "resnet": f"-c {SITUATIONS}/older.yml --profile {SITUATIONS}/resnet50-older.json -- {ROOT}/train_resnet.py "
    f"--model resnet50 --dataset imagenet --device cuda --placement 2x1 {SHORT}",
    "bert": f"-c {SITUATIONS}/a100.yml -- {ROOT}/train_bert.py --profile {SITUATIONS}/bert-a100.json "
    f"--model bert-base --device cuda --placement 2x1 {SHORT}",
}
ACROSS = "--placement layouts.py:stage_per_host"
NOISE = "--hetero random:probability=0.3,seconds=0.05"
STRAGGLER = "--hetero slow:pipeline=0,factor=3"
# Field -> a job, further flags of both runs, and the flags that must change the prediction.
CHANGES = {
    "preset": ("emulated", "", "--preset zb.yml"),
    "model": ("resnet", "", "--model resnet18"),
    "untied": ("bert", "", "--untied"),
    "batch_size": ("emulated", "", "--batch-size 4"),
    "accumulate": ("emulated", "", "--accumulate 2"),
    "global_batch": ("emulated", "", "--global-batch 64"),
    "macrobatch_size": ("emulated", "--optimizer lbsgd", "--macrobatch-size 64"),
    "max_steps": ("emulated", "", "--max-steps 6"),
    "seed": ("emulated", NOISE, "--seed 1"),
    "placement": ("emulated", "", ACROSS),
    "device": ("resnet", "", "--device cpu"),
    "partition": ("emulated", "--emulate-blocks 4", "--partition 1,3"),
    "profile": ("bert", "", "--profile missing.json"),
    "no_memory_check": (
        "resnet",
        "--pipeline 1f1b --placement 4x1 --microbatches 1 --accumulate 4 --batch-size 1024",
        "--no-memory-check",
    ),
    "bandwidth": ("emulated", "", "--bandwidth 1Gbit"),
    "activation_compression": ("bert", "--placement across_hosts", "--activation-compression int8"),
    "pipeline": ("emulated", "", "--pipeline gpipe"),
    "stages_per_worker": ("emulated", "--pipeline interleaved", "--stages-per-worker 3"),
    "microbatches": ("emulated", "--pipeline 1f1b", "--microbatches 2"),
    "extra_in_flight": ("emulated", NOISE, "--extra-in-flight 1"),
    "in_flight": ("emulated", NOISE, "--in-flight 4"),
    "predict_weights": ("bert", "--pipeline hetpipe", "--predict-weights"),
    "nccl_duplex": ("bert", "--extra-in-flight 1", "--nccl-duplex"),
    "cuda_graphs": ("resnet", "--pipeline 1f1b", "--cuda-graphs on"),
    "recompute": ("resnet", "", "--recompute"),
    "clip_grad_norm": ("emulated", "--pipeline 1f1b", "--clip-grad-norm 1"),
    "norm_rule": ("emulated", "--pipeline pipedream --clip-grad-norm 1", "--norm-rule exact"),
    "hetero": ("emulated", "", STRAGGLER),
    "emulate": ("emulated", "", "--emulate 10,30,5"),
    "emulate_blocks": ("emulated", "", "--emulate-blocks 4"),
    "sync": ("emulated", "", "--sync d_psgd"),
    "preduce": ("emulated", "", "--preduce"),
    "adpsgd": ("emulated", "", "--adpsgd"),
    "local_sgd": ("emulated", "", "--local-sgd"),
    "kvstore": ("emulated", "", "--kvstore dist_sync"),
    "team": ("emulated", "--local-sgd", "--team 2"),
    "sync_momentum": ("emulated", "--local-sgd", "--sync-momentum average"),
    "overlap_sync": ("emulated", "--pipeline hetpipe", "--overlap-sync"),
    "max_group": ("emulated", "--preduce", "--max-group 2"),
    "connect_within": ("emulated", f"--preduce --no-overlap-sync {STRAGGLER}", "--connect-within 4"),
    "wait": ("emulated", f"--preduce --no-overlap-sync {NOISE}", "--wait reference"),
    "adpsgd_matching": ("emulated", "--adpsgd", "--adpsgd-matching sync"),
    "local_steps": ("emulated", "--local-sgd", "--local-steps 2"),
    "initial_steps": ("emulated", "--local-sgd", "--initial-steps 6"),
    "host_steps": ("emulated", "--local-sgd", "--host-steps 2"),
    "outer": ("emulated", "--local-sgd", "--outer sparseloco"),
    "fragments": ("emulated", "--local-sgd --outer diloco", "--fragments 2"),
    "overlap_steps": ("emulated", "--local-sgd --outer diloco", "--overlap-steps 1"),
    "topology": ("emulated", "--sync d_psgd", "--topology complete"),
    "compressor": ("emulated", "", "--compressor bf16"),
    "gc_type": ("emulated", "--kvstore dist_sync", "--gc-type 2bit"),
    "compress_warmup": ("emulated", "--sync dgc", "--compress-warmup 8"),
    "compress_warmup_parts": ("emulated", "--sync dgc --compress-warmup 8", "--compress-warmup-parts 0.5"),
    "wave": ("emulated", "--pipeline hetpipe", "--wave 4"),
    "staleness": ("emulated", "--pipeline hetpipe", "--staleness 0"),
    "check_staleness": ("emulated", "--pipeline hetpipe", "--check-staleness"),
    "server_balance": ("emulated", f"--pipeline hetpipe {ACROSS}", "--server-balance local"),
    "server_replicas": ("emulated", "--pipeline hetpipe", "--server-replicas 2"),
}
REFUSED = ("model", "profile")  # another value than the profile's is an error


@pytest.fixture
def simulate(tmp_path, monkeypatch, capsys):
    """Return a function that gives the JSON of `heturun simulate`, or None if the command is refused."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "cluster.yml").write_text(CLUSTER)
    (tmp_path / "layouts.py").write_text(LAYOUTS)
    (tmp_path / "zb.yml").write_text("pipeline: zb-h1\nmicrobatches: 4\n")

    def run(flags, job="emulated"):
        status = main(["simulate", "--json", *JOBS[job].split(), *flags.split()])
        return json.loads(capsys.readouterr().out) if status == 0 else None

    return run


def test_every_option_is_simulated_or_without_effect_or_named():
    listed = [*SIMULATED, *WITHOUT_EFFECT_ON_TIME, *OF_THE_BLOCKS]
    assert len(set(listed)) == len(listed) and set(listed) <= {flag.field for flag in FLAGS}
    assert set(CHANGES) == set(SIMULATED)
    for flag in FLAGS:
        words = " ".join(describe_unsimulated(Settings(typed=(flag.field,)))).replace(",", "").split()
        assert (option(flag.field) in words) == (flag.field not in (*SIMULATED, *WITHOUT_EFFECT_ON_TIME)), flag.field


@thorough(except_cases=["server_replicas"])
@pytest.mark.parametrize("field", CHANGES)
def test_a_simulated_option_changes_the_prediction(simulate, field):
    job, common, changed = CHANGES[field]
    assert changed.split()[0] == option(field)
    without = simulate(common, job)
    given = simulate(f"{common} {changed}", job)
    assert without is not None
    if field in REFUSED:
        assert given is None
    else:
        assert given | {"notes": []} != without | {"notes": []}


def test_the_report_names_what_a_flag_or_a_preset_gives_and_the_simulation_leaves_out(simulate, tmp_path):
    (tmp_path / "own.yml").write_text("compile: false\namp: bf16\nlearning-rate: 0.5\nworkers: 2\n")
    assert simulate("")["notes"] == []
    assert simulate("--preset own.yml --no-shared-memory")["notes"] == [
        "the block timings come from --emulate, and are not adjusted for --amp",
        "a real run's time also depends on --workers, --no-shared-memory, which the prediction ignores",
    ]


def bytes_between_hosts(prediction):
    return sum(size for source, to, size in prediction["links"] if source != to)


def test_with_local_servers_no_weights_cross_the_link(simulate):
    flags = f"{ACROSS} --pipeline hetpipe"
    local = simulate(f"{flags} --server-balance local")
    assert bytes_between_hosts(local) < 1e6 < 100e6 < bytes_between_hosts(simulate(flags))
    assert local["notes"] == []


def test_the_report_says_if_the_layout_allows_no_local_servers(simulate):
    even = simulate("--pipeline hetpipe")
    local = simulate("--pipeline hetpipe --server-balance local")
    assert local["samples_per_s"] == even["samples_per_s"]
    assert local["notes"][0].startswith("--server-balance local needs all replicas of the stage and a server")


def test_unequal_pipelines_keep_a_presets_schedule_and_replace_only_the_default(simulate):
    unequal = "--emulate-blocks 12 --placement 3+4"
    speeds = {
        flags: simulate(f"{unequal} {flags}")["samples_per_s"]
        for flags in ("--preset zb.yml", "--pipeline zb-h1", "--pipeline 1f1b", "")
    }
    assert speeds["--preset zb.yml"] == speeds["--pipeline zb-h1"] > speeds["--pipeline 1f1b"] == speeds[""]
