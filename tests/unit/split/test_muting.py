"""A muted thread leaves no output, while other threads and warnings are heard."""

import csv
import logging
import warnings
from concurrent.futures import ThreadPoolExecutor

import pytest

from pipeline.split.muting import Outputs


def test_only_the_muted_thread_loses_its_rows(tmp_path):
    def write(text):
        table.writerow([text])
        with (tmp_path / "appended").open("a") as rows:
            print(text, file=rows)

    with open(tmp_path / "kept open", "w") as file, ThreadPoolExecutor(1) as other_thread:
        table = csv.writer(file)
        write("before")
        with Outputs(keeps_warnings=True).silenced():
            write("muted")
            other_thread.submit(write, "other").result()
        write("after")
    for name in ("kept open", "appended"):
        assert (tmp_path / name).read_text().split() == ["before", "other", "after"]


@pytest.mark.parametrize("keeps_warnings", [False, True])
def test_warnings_pass_only_where_they_are_kept(tmp_path, keeps_warnings):
    with open(tmp_path / "shown", "w") as file, warnings.catch_warnings():
        warnings.simplefilter("always")
        warnings.showwarning = lambda message, *_: print(message, file=file)
        with Outputs(keeps_warnings=keeps_warnings).silenced():
            warnings.warn("deprecated", stacklevel=1)
    assert (tmp_path / "shown").read_text() == ("deprecated\n" if keeps_warnings else "")


def test_the_programs_own_records_are_dropped(caplog):
    with Outputs(keeps_warnings=True).silenced():
        logging.getLogger("program").warning("muted")
    logging.getLogger("program").warning("heard")
    assert caplog.messages == ["heard"]
