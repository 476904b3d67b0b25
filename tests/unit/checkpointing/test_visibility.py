"""Paths are found through their ancestors' listings."""

import os

from pipeline.checkpointing.visibility import is_listed


def test_a_file_system_that_ignores_case_lists_a_path_under_another_spelling(tmp_path, monkeypatch):
    (tmp_path / "out/checkpoint-1").mkdir(parents=True)
    listdir = os.listdir
    monkeypatch.setattr(os, "listdir", lambda directory: [name.upper() for name in listdir(directory)])
    assert is_listed(tmp_path / "out/checkpoint-1")
    assert not is_listed(tmp_path / "out/checkpoint-2")


def test_a_file_system_that_respects_case_does_not(tmp_path):
    (tmp_path / "Out").mkdir()
    assert is_listed(tmp_path / "Out")
    assert not is_listed(tmp_path / "out")
