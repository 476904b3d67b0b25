"""The export for `heturun join --export` does not fail a job that has finished."""

import errno
from unittest.mock import Mock

import pytest

from pipeline.errors import PeerTimeout, UserError
from pipeline.replan.export_for_hosts import export_for_hosts


@pytest.mark.parametrize("error", [UserError("disk full"), OSError(errno.ENOSPC, "disk full")], ids=["ours", "system"])
def test_a_failed_write_only_warns_and_offers_nothing(tmp_path, monkeypatch, capsys, error):
    control = Mock()
    monkeypatch.setattr("pipeline.replan.export_for_hosts.control_channel", lambda: control)
    export_for_hosts(str(tmp_path / "export"), Mock(side_effect=error), is_main=True)
    warning = capsys.readouterr().err
    assert "will not receive the weights" in warning and "disk full" in warning
    control.publish.assert_not_called()


def test_a_lost_peer_is_not_taken_for_a_failed_write(tmp_path):
    with pytest.raises(PeerTimeout):
        export_for_hosts(str(tmp_path / "export"), Mock(side_effect=PeerTimeout("rank 1")), is_main=True)
