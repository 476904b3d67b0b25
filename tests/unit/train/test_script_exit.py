"""Files that a script leaves open keep their data, although its objects are frozen and a daemon thread holds them."""

import gzip
import subprocess
import sys
import zipfile

import pytest

from tests.helpers.heturun_jobs import clean_environment

PROGRAM = """
import gzip, threading, zipfile
from pipeline.core.gc_freeze import freeze_objects
from pipeline.train.script_exit import finalise_script_at_exit

class Callback:
    def __init__(self):
        self.file = open("attribute.txt", "w")

callback = Callback()
threading.Thread(target=lambda held: threading.Event().wait(), args=(callback,), daemon=True).start()
finalise_script_at_exit()
freeze_objects()
archive = zipfile.ZipFile("global.zip", "w")
archive.writestr("member", "results")
callback.file.write("results")
compressed = gzip.open("global.gz", "wt")
compressed.write("results")
"""


@pytest.mark.integration
def test_open_files_keep_their_data(tmp_path):
    subprocess.run([sys.executable, "-c", PROGRAM], cwd=tmp_path, env=clean_environment(), timeout=60, check=True)
    assert (tmp_path / "attribute.txt").read_text() == "results"
    with zipfile.ZipFile(tmp_path / "global.zip") as archive:
        assert archive.read("member") == b"results"
    assert gzip.decompress((tmp_path / "global.gz").read_bytes()) == b"results"
