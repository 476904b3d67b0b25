"""The manual's reference of the launcher's options."""

import re

from heturun.commands.run import parser
from tests.conftest import ROOT


def test_the_page_describes_every_option_of_the_launcher_once() -> None:
    page = (ROOT / "docs/reference/launcher.md").read_text()
    described_cells = re.findall(r"^\| (`-.*?) \| \S.* \|$", page, re.MULTILINE)
    shown = re.findall(r"`(-[\w-]+)", " ".join(described_cells))
    assert "--max-restarts" in shown
    assert sorted(shown) == sorted(parser()._option_string_actions)
