"""Which commands wait for a worker to name their directory, and the key file that is written after that."""

import sys
from pathlib import Path

import pytest

from heturun.commands.run import planned
from heturun.replan.host.keys import read_key, write_key
from heturun.replan.invitation import Endpoint, write_invitation
from heturun.replan.naming import needs_naming
from pipeline.errors import UserError

BOTH = "--checkpoint ck --resume"


@pytest.fixture(autouse=True)
def _site(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def plan_of(source, flags="", launcher="-w 2"):
    Path("my.py").write_text(f"import heturun\n{source}")
    return planned([*launcher.split(), "--replan", sys.executable, "my.py", "--placement", "1x2", *flags.split()])[1]


@pytest.mark.parametrize(
    ("source", "flags", "waits"),
    [
        ("heturun.fit(model, data, checkpoint='ck', resume=True, argv=rest)", "", False),
        ("heturun.fit(model, data, checkpoint=args.out, argv=rest)", BOTH, False),
        ("train_in_a_library()", BOTH, False),
        ("heturun.fit(model, data, checkpoint=args.out)", "--resume", True),
        ("heturun.fit(model, data, resume=args.again)", "--checkpoint ck", True),
        ("parser.add_argument('--checkpoint')\nheturun.fit(checkpoint=args.checkpoint + seed, argv=rest)", BOTH, True),
        ("heturun.Trainer(model, args).train()", "--output_dir out", True),
        ("train_in_a_library()", "", True),
    ],
)
def test_a_worker_decides_unless_heturuns_flags_name_the_directory_and_resume_it(source, flags, waits):
    assert needs_naming(plan_of(source, flags)) == waits


def test_a_launcher_without_workers_waits_for_none():
    assert not needs_naming(plan_of("heturun.fit(**options)", launcher="-w 0 --listen 7000 --key-file job.key"))


@pytest.mark.parametrize("is_invitation", [False, True])
def test_of_two_jobs_with_one_new_key_file_the_second_is_refused(is_invitation):
    def create(key):
        if is_invitation:
            write_invitation(Path("job.key"), key, Endpoint("w0:7000", 7000), is_new=True)
        else:
            write_key(Path("job.key"), key, is_new=True)

    create(b"1" * 32)
    with pytest.raises(UserError, match="another job has just created it"):
        create(b"2" * 32)
    assert read_key(Path("job.key"), remedy="") == b"1" * 32
    assert list(Path().iterdir()) == [Path("job.key")]
