"""Library loggers print plain lines by default, and follow an application's logging configuration."""

import logging
import threading
from collections.abc import Iterator

import pytest

from pipeline.cli import parse_resnet
from pipeline.core.log import STDERR, STDOUT, get_logger, logging_rank, muted
from tests.helpers.log_capture import logged_lines

logger = get_logger("pipeline.example")
rank_zero_logger = get_logger("pipeline.example", rank_zero_only=True)


@pytest.fixture(autouse=True)
def reset_level() -> Iterator[None]:
    yield
    logging.getLogger("pipeline").setLevel(logging.NOTSET)


def test_by_default_info_goes_to_stdout_and_warnings_to_stderr(capsys: pytest.CaptureFixture[str]) -> None:
    logger.debug("hidden")
    logger.info("50% done")
    logger.warning("disk %s", "full")
    logger.warning("a", extra=STDOUT)
    logger.info("b", extra=STDERR)
    assert tuple(capsys.readouterr()) == ("50% done\na\n", "disk full\nb\n")
    assert not logging.getLogger("pipeline").handlers


def test_log_level_silences_less_severe_lines(capsys: pytest.CaptureFixture[str]) -> None:
    parse_resnet(["--log-level", "warning"])
    logger.info("progress")
    logger.warning("trouble")
    assert tuple(capsys.readouterr()) == ("", "trouble\n")


def test_a_handler_of_the_application_replaces_the_console(capsys: pytest.CaptureFixture[str]) -> None:
    with logged_lines() as lines:
        logger.info("one")
    logger.info("two")
    assert lines == ["one"] and capsys.readouterr().out == "two\n"


def test_a_configured_root_logger_gets_the_records(
    capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.INFO):
        logger.info("one")
    with caplog.at_level(logging.ERROR):
        logger.warning("two")
    assert [(each.getMessage(), each.filename) for each in caplog.records] == [("one", "test_log.py")]
    assert tuple(capsys.readouterr()) == ("", "")


def test_rank_zero_loggers_follow_the_rank_of_their_thread(capsys: pytest.CaptureFixture[str]) -> None:
    def rank_zero() -> None:
        with logging_rank(0):
            rank_zero_logger.info("rank 0")
            with muted():
                rank_zero_logger.info("muted")

    with logging_rank(1):
        thread = threading.Thread(target=rank_zero)
        thread.start()
        thread.join()
        rank_zero_logger.info("rank 1")
        logger.info("any rank")
    assert capsys.readouterr().out == "rank 0\nany rank\n"


def test_the_programs_logger_class_filters_no_line_but_a_level_does(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    class Quiet(logging.Logger):
        def __init__(self, name: str) -> None:
            super().__init__(name, logging.WARNING)
            self.addFilter(lambda record: record.levelno >= logging.WARNING)

    monkeypatch.setattr(logging, "_loggerClass", Quiet)
    late = get_logger("pipeline.first_used_late")
    late.info("placement")
    logging.getLogger("pipeline").setLevel(logging.WARNING)
    late.info("progress")
    assert capsys.readouterr().out == "placement\n"
    assert type(logging.getLogger("a_library_of_the_program")) is Quiet
