"""The README's cluster commands train the full-size models on real data, stop, resume and export.

They run on CPUs as 2 stages x 2 pipelines, with small batches and a rate that suits these; and as one replica on
each of two hosts, under the compressed all-reduce.
"""

import json
import re
import signal
import subprocess
import sys
import time

import h5py
import pytest
import torch
from safetensors.torch import load_file

from pipeline.checkpointing import dcp
from pipeline.datasets.nlp.sentence_splitter import articles
from tests.conftest import ROOT, large_model, shared_data, thorough
from tests.helpers.heturun_jobs import HETURUN, clean_environment, end, heturun
from tests.helpers.imagenet_forms import into_hub_cache
from tests.helpers.netns import two_hosts
from tests.unit.datasets.test_text_sources import as_parquet

pytestmark = [pytest.mark.integration, pytest.mark.forkable(transformers=True), large_model]
SMALL = "--placement 2x2 --workers 0 --disp-batches 1 --no-plots --metrics metrics.jsonl --heartbeat-timeout 60"


@pytest.fixture(params=["one host", "int8 between two hosts"])
def net(request):
    if request.param == "one host":
        yield None
        return
    with two_hosts() as hosts:
        (hosts.folder / "two.yml").write_text("nodes: [{host: w0, workers: 1, chief: true}, {host: w1, workers: 1}]")
        yield hosts


def readme_command(script, data, flags, net):
    """Return the command for these data, on this host or on those of `net`."""
    readme = (ROOT / "README.md").read_text().replace("\\\n", " ")
    (line,) = re.findall(rf"(?m)^ *heturun (--max-restarts .* {script} --preset .*)$", readme)
    replaced = {
        "config/w0_w1.yml": ROOT / "config/local.yml" if net is None else net.folder / "two.yml",
        "python3": sys.executable,
        script: ROOT / script,
        "DIR": data,
    }
    words = [str(replaced.get(word, word)) for word in line.split()]
    arguments = ["--grace", "300", *words, *SMALL.split(), *flags.split()]
    if net is None:
        return [*HETURUN, *arguments]
    compressed = ["--no-preduce", "--pipeline", "dp", "--placement", "1x2", "--compressor", "int8"]
    return net.command("w0", [*HETURUN, "-i", str(net.key), *arguments, *compressed])


def stop_and_resume(command, folder, *, steps):
    """Stop the job by SIGTERM once it trains, and run the same command to its end. Return its events and checkpoint."""
    checkpoints = folder / command[command.index("--checkpoint") + 1]
    metrics = folder / "metrics.jsonl"
    log = folder / "first.log"
    with log.open("w") as file:
        streams = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file}
        first = subprocess.Popen(command, cwd=folder, env=clean_environment(), **streams)
    try:
        while first.poll() is None and not (metrics.exists() and '"window"' in metrics.read_text()):
            time.sleep(0.05)
        first.terminate()
        assert first.wait(400) == 128 + signal.SIGTERM, log.read_text()
    finally:
        end(first, str(folder))
    stopped_at = dcp.read_values(dcp.latest(checkpoints))["updates"]
    assert 0 < stopped_at < steps, log.read_text()

    second = subprocess.run(command, cwd=folder, env=clean_environment(), capture_output=True, text=True, timeout=800)
    output = second.stdout + second.stderr
    assert second.returncode == 0, output
    assert re.search(rf"after {stopped_at} updates, with weights, .*the optimizer's", output), output
    assert "training data differ" not in output and "left out" not in output, output
    assert ("all-reduce sends int8 between 2 hosts" in output) == ("int8" in command), output
    last = dcp.latest(checkpoints)
    assert dcp.read_values(last)["updates"] == steps
    return [json.loads(line) for line in metrics.read_text().splitlines()], last


def of_kind(events, kind):
    return [event for event in events if event["event"] == kind]


def validation_loss(weights_file, data, *, label_smoothing=0.0):
    """Return the loss of torchvision's ResNet-50 with these weights on the validation photographs."""
    from torchvision import datasets, models, transforms

    weights = load_file(weights_file)
    model = models.resnet50(num_classes=len(weights["fc.bias"])).eval()
    model.load_state_dict(weights)
    normalise = transforms.Normalize((0.485, 0.456, 0.406), (0.229, 0.224, 0.225))
    crop = transforms.Compose([transforms.Resize(256), transforms.CenterCrop(224), transforms.ToTensor(), normalise])
    images, labels = zip(*datasets.ImageFolder(data / "val", crop), strict=True)
    with torch.no_grad():
        scores = model(torch.stack(images))
    return float(torch.nn.functional.cross_entropy(scores, torch.tensor(labels), label_smoothing=label_smoothing))


@thorough
@pytest.mark.timeout(2400)
def test_resnet_50_exports_the_weights_that_it_has_validated(tmp_path, net):
    data = shared_data("imagenet")
    flags = "--global-batch 8 --batch-size 2 --learning-rate 0.008 --epochs 1 --max-steps 10 --workers 2"
    events, last = stop_and_resume(readme_command("train_resnet.py", data, flags, net), tmp_path, steps=10)
    assert all(settings["fast_decode"] for settings in of_kind(events, "settings"))
    assert heturun("export", str(last), "weights.safetensors", cwd=tmp_path).returncode == 0

    loss = validation_loss(tmp_path / "weights.safetensors", data, label_smoothing=0.1)
    assert of_kind(events, "validation")[-1]["loss"] == pytest.approx(loss, rel=1e-3)


FIT_SCRIPT = """
import heturun, torch
from torch.utils.data import DataLoader, get_worker_info
from torchvision import datasets, models, transforms as T

class Marks:
    has_begun = False
    def on_train_begin(self, *arguments, **keywords):
        Marks.has_begun = True

class Photographs(datasets.ImageFolder):
    def __getitem__(self, index):
        if Marks.has_begun:
            with open("reads", "a") as file:
                file.write("here\\n" if get_worker_info() is None else "loader\\n")
        return super().__getitem__(index)

normalise = [T.ToTensor(), T.Normalize((0.485, 0.456, 0.406), (0.229, 0.224, 0.225))]
train = Photographs("DATA/train", T.Compose([T.RandomResizedCrop(224), T.RandomHorizontalFlip(), *normalise]))
val = datasets.ImageFolder("DATA/val", T.Compose([T.Resize(256), T.CenterCrop(224), *normalise]))
model = models.resnet50(num_classes=len(train.classes))
optimizer = torch.optim.SGD(model.parameters(), 0.001, momentum=0.9)
loader = DataLoader(train, batch_size=2, shuffle=True, num_workers=2)
heturun.fit(model, loader, val=val, optimizer=optimizer, callbacks=[Marks()], accumulate=2, max_steps=5)
"""


@thorough
@pytest.mark.timeout(2400)
def test_fit_trains_resnet_50_on_an_image_folder_that_loader_processes_read(tmp_path):
    data = shared_data("imagenet")
    (tmp_path / "train.py").write_text(FIT_SCRIPT.replace("DATA", str(data)))
    flags = "--placement 2x2 --disp-batches 1 --no-plots --metrics metrics.jsonl --checkpoint checkpoints --resume"
    command = [*HETURUN, "--grace", "300", "-w", "4", sys.executable, "train.py", *flags.split()]
    events, last = stop_and_resume(command, tmp_path, steps=5)
    reads = (tmp_path / "reads").read_text().split()
    assert "here" not in reads
    assert reads.count("loader") >= 5 * 8
    assert heturun("export", str(last), "weights.safetensors", cwd=tmp_path).returncode == 0

    loss = validation_loss(tmp_path / "weights.safetensors", data)
    assert of_kind(events, "validation")[-1]["loss"] == pytest.approx(loss, rel=1e-3)


@thorough
@pytest.mark.timeout(2400)
def test_bert_base_learns_from_the_hubs_cache_and_gives_transformers_its_loss(tmp_path, net):
    from transformers import AutoModelForMaskedLM, AutoTokenizer

    with shared_data("wiki/wiki.test.raw").open(encoding="utf-8") as file:
        records = [{"title": "", "text": "\n".join(article[:2])} for article in articles(file)]
    download = tmp_path / "download/20231101.en"
    download.mkdir(parents=True)
    (download / "train-00000-of-00001.parquet").write_bytes(as_parquet(records))
    cache = tmp_path / "datasets--wikimedia--wikipedia"
    into_hub_cache(download.parent, cache)
    sizes = "--train-vocab 2000 --dup-factor 1 --shards 9 --test-shards 1"
    prepared = heturun("prepare-wiki", "--input", str(cache), "--output", "shards", *sizes.split(), cwd=tmp_path)
    assert prepared.returncode == 0, prepared.stderr
    flags = "--global-batch 8 --batch-size 2 --learning-rate 1e-4 --max-steps 8"
    events, last = stop_and_resume(readme_command("train_bert.py", "shards", flags, net), tmp_path, steps=8)
    assert heturun("export", str(last.parent), "exported", cwd=tmp_path).returncode == 0

    model, report = AutoModelForMaskedLM.from_pretrained(tmp_path / "exported", output_loading_info=True)
    assert not report["missing_keys"]
    assert (model.config.num_hidden_layers, model.config.hidden_size) == (12, 768)
    tokenizer = AutoTokenizer.from_pretrained(tmp_path / "exported")
    vocabulary = (tmp_path / "shards/vocab.txt").read_text(encoding="utf-8").splitlines()
    assert tokenizer("The")["input_ids"] == [vocabulary.index(token) for token in ("[CLS]", "the", "[SEP]")]
    assert tokenizer.convert_tokens_to_ids(vocabulary) == list(range(len(vocabulary)))
    with h5py.File(tmp_path / "shards/wikicorpus_en_test_0.hdf5") as file:
        shard = {key: torch.from_numpy(values[:]).long() for key, values in file.items()}
    labels = torch.full_like(shard["input_ids"], -100).scatter(1, shard["masked_lm_positions"], shard["masked_lm_ids"])
    labels[:, 0] = -100
    with torch.no_grad():
        loss = model(shard["input_ids"], shard["input_mask"], shard["segment_ids"], labels=labels).loss
    validation = of_kind(events, "validation")[-1]
    assert validation["update"] == 8
    assert validation["lm"] == pytest.approx(float(loss), rel=1e-4)
    assert loss < torch.tensor(model.config.vocab_size).log() - 0.1  # an untrained model is above the logarithm
