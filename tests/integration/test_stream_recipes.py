"""The manual's recipes for libraries of streams train every sample once in an epoch, also through a resume.

Install the libraries with `pip install --no-deps`, and what they then miss: MosaicML's pins NumPy and transformers.
"""

import importlib.util
import re
import sys
from contextlib import nullcontext
from pathlib import Path

import pytest

from pipeline.errors import UserError
from pipeline.loading.streams import StreamReader
from tests.conftest import ROOT, search
from tests.helpers.heturun_jobs import heturun

SIZE = 64
SCRIPT = """
import os, sys, torch, heturun

{recipe}

trained = []

class First(torch.nn.Linear):
    def forward(self, x):
        if type(x) is torch.Tensor and x.device.type == "cpu":
            trained.extend(x[:, 0].int().tolist())
        return super().forward(x)

def collate(rows):
    numbers = [int(row["number"]) for row in rows]
    return torch.tensor(numbers, dtype=torch.float32)[:, None], torch.tensor(numbers) % 2

model = torch.nn.Sequential(First(1, 2), torch.nn.Linear(2, 2))
heturun.fit(model, stream, collate=collate, optimizer="sgd", learning_rate=1e-6, epochs=3, checkpoint="ck", resume="")
with open(f"trained-{{os.environ['RANK']}}", "w") as file:
    print(*trained, file=file)
"""


def recipe(heading):
    page = (ROOT / "docs/guides/streams.md").read_text()
    (code,) = re.findall(rf"### {heading}\n\n```python\n(.*?)```", page, re.DOTALL)
    return code


def needs(library):
    if importlib.util.find_spec(library) is None:
        pytest.skip(f"no library of streams: {library}")
    return importlib.import_module(library)


def write_tar_files(directory):
    (directory / "shards").mkdir()
    with needs("webdataset").ShardWriter(f"{directory}/shards/%03d.tar", maxcount=SIZE // 4, verbose=0) as writer:
        for number in range(SIZE):
            writer.write({"__key__": str(number), "number": str(number).encode()})


def write_chunks(directory):
    cache = needs("litdata").streaming.Cache(str(directory / "optimised"), chunk_size=SIZE // 4)
    for number in range(SIZE):
        cache[number] = {"number": number}
    cache.done()
    cache.merge()


def write_mds(directory):
    with needs("streaming").MDSWriter(out=str(directory / "mds"), columns={"number": "int"}) as writer:
        for number in range(SIZE):
            writer.write({"number": number})


def train(directory, *flags):
    """Return what each rank of a job has passed to the first layer; the start-up's trials come first."""
    for file in directory.glob("trained-*"):
        file.unlink()
    library_paths = [path for path in sys.path if path]  # wherever the libraries are
    command = ["-w", "2", sys.executable, "my.py", "--device", "cpu", *flags]
    done = heturun(*command, cwd=directory, PYTHONPATH=":".join([str(ROOT), *library_paths]))
    assert done.returncode == 0, done.stdout + done.stderr
    assert not re.search("warning: .*stream", done.stderr), done.stderr
    return [list(map(int, Path(file).read_text().split())) for file in sorted(directory.glob("trained-*"))]


@search
@pytest.mark.parametrize(
    ("heading", "write"),
    [("WebDataset", write_tar_files), ("litdata", write_chunks), ("MosaicML's streaming", write_mds)],
    ids=["webdataset", "litdata", "mosaicml"],
)
def test_a_recipe_trains_all_samples_of_an_epoch_that_is_resumed_on_another_layout(tmp_path, heading, write):
    write(tmp_path)
    (tmp_path / "my.py").write_text(SCRIPT.format(recipe=recipe(heading)))
    first, second = train(tmp_path, "--placement", "1x2", "--batch-size", "8", "--max-steps", "10")
    before = first[-16:] + second[-16:]  # two of the third epoch's four steps
    resumed, _ = train(tmp_path, "--placement", "2x1", "--batch-size", "16", "--microbatches", "1", "--max-steps", "12")
    assert sorted(before + resumed[-32:]) == list(range(SIZE))


@search
def test_a_stream_of_batches_is_refused(tmp_path):
    write_tar_files(tmp_path)
    wds = needs("webdataset")

    def samples():
        return wds.WebDataset(f"{tmp_path}/shards/000.tar", shardshuffle=False).to_tuple("number")

    for stream, has_batches in [
        (wds.WebLoader(samples().batched(8), batch_size=None), True),
        (wds.WebLoader(samples(), batch_size=8), True),
        (wds.WebLoader(samples().batched(8), batch_size=None).unbatched(), False),
        (samples(), False),
    ]:
        with pytest.raises(UserError, match="the stream yields batches") if has_batches else nullcontext():
            StreamReader(stream, seed=0)
