"""The gossip algorithms on the two problems of bench/consensus.py, whose solutions are known."""

from bench.consensus import agree, regress
from pipeline.cli import parse_resnet


def test_choco_reaches_consensus_where_deep_squeeze_stalls() -> None:
    def last(options: str) -> float:
        return agree(parse_resnet(options.split()), replicas=5, numbers=100)[-1]

    compression = "--compressor qsgd:6 --consensus-stepsize 1 --max-steps 30"
    assert last("--sync d_psgd --max-steps 30") < 1e-14
    assert last(f"--sync parallel_choco {compression}") < 1e-10
    assert last(f"--sync deep_squeeze {compression}") > 1e-6


def test_only_methods_that_correct_for_non_iid_data_reach_the_optimum() -> None:
    options = "--epochs 1 --warmup-steps 0 --momentum 0 --lr-schedule constant --learning-rate 0.5 --max-steps 150"
    gaps = {
        sync: regress(parse_resnet([*options.split(), "--sync", sync, *more.split()]), nodes=5)
        for sync, more in {"d_psgd": "", "d2": "", "beer": "--compressor top-k:0.5"}.items()
    }
    assert 1e-4 < gaps["d_psgd"][-1] < gaps["d_psgd"][0] / 100
    assert gaps["d2"][-1] < 1e-7 and gaps["beer"][-1] < 1e-7
