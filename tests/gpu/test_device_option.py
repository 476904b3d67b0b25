"""--device, uint8 inputs, the run-ahead limit and doctor's NCCL test on the simulated GPU."""

import os
import sys

import pytest
import torch

from pipeline.cluster.nccl_check import round_trip
from pipeline.core.launch_costs import MIN_QUEUED_FORWARDS
from pipeline.datasets.base import Labels, Split, Splits
from pipeline.datasets.images import Images, TensorImages
from pipeline.datasets.recordio.augment import Augmentation
from pipeline.datasets.transforms import Chain, Normalise, PadAndCrop
from pipeline.loading.loader import MicrobatchFeed
from pipeline.loading.loader_tuning import DECODING_WORKERS_PER_STAGE
from pipeline.loading.sampler import TrainSampler
from tests import simulated_gpu
from tests.conftest import thorough
from tests.helpers.gpu_jobs import difference, problem_of
from tests.simulated_gpu import Machine
from tests.simulated_gpu.jobs import arguments, read_events

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("simulated_gpu")]
PARTITION = ("--partition", "3,2")
NORMALISE = Normalise((0.4, 0.5, 0.6), (0.2, 0.3, 0.4))


@pytest.fixture(scope="module")
def cpu_losses(tmp_path_factory):
    return simulated_gpu.train(tmp_path_factory.mktemp("cpu"), "2x1", *PARTITION, devices="cpu").check().losses


@thorough
@pytest.mark.parametrize(
    "gpus, flags, line, uses_gpu",
    [
        (2, ("--device", "auto"), "--device auto: 2 workers on 2 GPUs", True),
        (1, ("--device", "cuda"), "--device cuda: 2 workers on 1 GPU", True),
        (2, (), "2x1 runs on CPUs, but", False),
    ],
)
def test_job_trains_on_the_device_that_its_first_line_reports(tmp_path, cpu_losses, gpus, flags, line, uses_gpu):
    job = simulated_gpu.train(tmp_path, "2x1", *PARTITION, *flags, devices=None, machine=Machine(gpus=gpus)).check()
    assert job.output.startswith(f"[0] {line}") and job.output.count("--device") == 1, job.output
    assert [bool(rank.pcie) for rank in job.ranks] == [uses_gpu] * 2
    assert difference(job.losses, cpu_losses) <= 1e-5


@thorough
def test_device_cpu_runs_a_gpu_layout_of_bert_on_cpus(tmp_path):
    job = simulated_gpu.train(tmp_path, "2x1", "--partition", "2,2", "--device", "cpu", script="bert").check()
    assert job.output.startswith("[0] --device cpu: 2 workers on the CPUs") and job.losses and not job.pcie


@thorough
@pytest.mark.parametrize("launcher", ["local", "threads"])
def test_heturun_runs_device_auto_on_gpus(tmp_path, cpu_losses, launcher):
    flags = (*PARTITION, "--device", "auto")
    job = simulated_gpu.train_with_heturun(tmp_path, "2x1", *flags, devices=None, launcher=("--launcher", launcher))
    assert job.check().output.count("--device auto: 2 workers on 2 GPUs") == 1
    assert all(rank.pcie for rank in job.ranks) and difference(job.losses, cpu_losses) <= 1e-5


def _train_on_v100s(flags):
    import train_resnet

    torch.cuda.get_device_capability = lambda _: (7, 0)
    torch.cuda.get_arch_list = lambda: ["sm_75", "sm_80"]
    sys.argv = ["train_resnet.py", *flags]
    train_resnet.main()


def test_a_gpu_without_kernels_ends_the_script_with_one_line(tmp_path):
    (outcome,) = simulated_gpu.launch(1, _train_on_v100s, arguments(tmp_path, "resnet", "1x1", "gpu", ()))
    (line,) = outcome.output.splitlines()
    assert outcome.status == 2 and "/whl/cu126" in line and "--device cpu" in line


@thorough
def test_an_elastic_job_reads_every_sample_once_with_many_loader_processes(tmp_path):
    flags = (
        *PARTITION,
        "--device",
        "cuda",
        "--preduce",
        "--workers",
        str(DECODING_WORKERS_PER_STAGE),
        "--batch-size",
        "2",
    )
    job = simulated_gpu.train(tmp_path, "2x2", *flags, "--validate-every", "0", devices=None)
    assert problem_of([job]) is None, job.output


def pixels(channels=3):
    return torch.randint(256, (64, channels, 8, 8), dtype=torch.uint8, generator=torch.Generator().manual_seed(0))


def uint8_images():
    images = Images(TensorImages(pixels()), 64, Chain((PadAndCrop(1), NORMALISE)), 0)
    return Splits(Split(inputs=images, targets=Labels(torch.arange(64) % 4), size=64, num_classes=4), None)


def _first_batches(kind):
    from torchvision.transforms.v2.functional import to_pil_image

    stored = {"grey": pixels(1), "floats": pixels() / 255}.get(kind, pixels())
    images = Images(TensorImages(stored), 64, Chain((PadAndCrop(1), NORMALISE)), 0)
    if kind == "mxnet":
        transform = Augmentation(data_shape=(3, 8, 8), rand_mirror=True, std=(50.0, 60.0, 70.0)).chain()
        images = Images(lambda index: to_pil_image(stored[index]), 64, transform, 0)
    sampler = TrainSampler(size=64, batch_size=16)
    device = torch.device("cuda", 1)
    _, (expected,) = next(iter(MicrobatchFeed(images, sampler)))
    feed = MicrobatchFeed(images, sampler, device=device)
    before = simulated_gpu.counters.pcie.total()
    _, (found,) = next(iter(feed))
    found = found.to(device)
    moved = simulated_gpu.counters.pcie.total() - before
    return found.cpu(), expected, moved


@pytest.mark.parametrize("kind, bytes_per_value", [("colour", 1), ("grey", 1), ("mxnet", 1), ("floats", 4)])
@thorough(except_cases=["colour-*"])
def test_images_cross_pcie_as_uint8_and_arrive_normalised(kind, bytes_per_value):
    found, expected, moved = simulated_gpu.run(_first_batches, kind)
    assert torch.equal(found, expected) and moved == bytes_per_value * expected.numel()


def _train_on_a_stalled_gpu(flags):
    """Train where the GPU advances only when the host waits; return the longest queues of forwards, by phase."""
    import train_resnet
    from pipeline.stage.stage import Stage
    from pipeline.transport.device_wait import DeviceWaiter

    launched = [0]
    finished = [0]
    longest = {}
    record = torch.cuda.Event.record

    def record_position(event, stream=None):
        event.position = launched[0]
        record(event, stream)

    def wait(_, event, what):
        finished[0] = max(finished[0], event.position)
        event.synchronize()

    def counted(name):
        method = getattr(Stage, name)

        def call(*args, **options):
            launched[0] += 1
            longest[name] = max(longest.get(name, 0), launched[0] - finished[0])
            return method(*args, **options)

        return call

    torch.cuda.Event.record = record_position
    DeviceWaiter.wait_event = wait
    torch.cuda.Event.query = lambda event: event.position <= finished[0]
    Stage.forward, Stage.evaluate = counted("forward"), counted("evaluate")
    sys.argv = ["train_resnet.py", *flags]
    train_resnet.main()
    return longest, torch.backends.cuda.matmul.allow_tf32, torch.backends.cudnn.benchmark


def test_the_host_runs_a_bounded_distance_ahead_in_training_and_validation(tmp_path):
    flags = arguments(tmp_path, "resnet", "1x1", "gpu", ("--batch-size", "1", "--max-steps", "8"))
    longest, tf32, benchmark = simulated_gpu.run(_train_on_a_stalled_gpu, flags)
    assert longest == {"forward": MIN_QUEUED_FORWARDS, "evaluate": MIN_QUEUED_FORWARDS}
    assert tf32 and benchmark


def _train_on_uint8(flags):
    import train_resnet
    from pipeline import datasets

    datasets.load = lambda *_, **__: uint8_images()
    sys.argv = ["train_resnet.py", *flags]
    train_resnet.main()
    return sum(size for place, size in simulated_gpu.counters.pcie.items() if "transforms.py" in place)


@thorough
def test_training_on_uint8_inputs_has_the_losses_of_the_cpu(tmp_path):
    moved = {}
    losses = {}
    for option in ("cuda", "cpu"):
        flags = ("--device", option, "--channels-last", "--workers", "1", "--validate-every", "0")
        moved[option] = simulated_gpu.run(_train_on_uint8, arguments(tmp_path / option, "resnet", "1x1", None, flags))
        losses[option] = [event["loss"] for event in read_events(tmp_path / option) if event["event"] == "window"]
    assert moved["cpu"] == 0 and pixels().numel() <= moved["cuda"] < 2 * pixels().numel()
    assert difference(losses["cuda"], losses["cpu"]) <= 1e-5


def _round_trip(store, size, corrupt):
    if corrupt:
        torch.distributed.all_reduce = lambda tensor: None
    rank = int(os.environ["RANK"])
    round_trip(f"file://{store}", rank=rank, size=size, gpu=rank, timeout_s=60)


@pytest.mark.parametrize("size", [1, 2, 3])
@thorough(except_cases=["2"])
def test_the_nccl_round_trip_passes_between_working_gpus(tmp_path, size):
    outcomes = simulated_gpu.launch(size, _round_trip, tmp_path / "store", size, False)
    assert all(each.ok and each.counters.waits for each in outcomes), [each.output for each in outcomes]


def test_the_nccl_round_trip_notices_wrong_values(tmp_path):
    outcomes = simulated_gpu.launch(2, _round_trip, tmp_path / "store", 2, True)
    assert all("the all-reduce delivered" in each.error for each in outcomes)
