"""--invite: what it stands for, and the file as people pass it on."""

import stat
import textwrap
from argparse import Namespace

import pytest

from heturun.commands import join
from heturun.commands.run import planned
from heturun.replan.host.keys import read_key
from heturun.replan.invitation import Endpoint, choose_endpoint, write_invitation
from pipeline.errors import UserError

KEY = bytes(range(32))
MAPPED = Endpoint("203.0.113.5:41022", 7000)


@pytest.fixture
def invitation(tmp_path):
    path = tmp_path / "job.invite"
    write_invitation(path, KEY, MAPPED)
    return path


def dialled(path):
    return join._address_and_key(Namespace(launcher=str(path), key_file=None))


@pytest.mark.parametrize(
    "pasted",
    [
        lambda text: text.encode(),
        lambda text: text.replace("\n", "\r\n").encode("utf-16"),
        lambda text: text.replace("\n", " ").encode("utf-8-sig"),
        lambda text: "\n".join(f"> {line}" for line in textwrap.wrap(text, 30)).encode(),
        lambda text: f"Hi!\u00a0```\n  {text.splitlines()[1]}\u200b\n```\ncafe 12".encode(),
    ],
    ids=["as written", "windows", "one line", "quoted and wrapped", "in a message"],
)
def test_an_invitation_survives_pasting(invitation, pasted):
    assert stat.S_IMODE(invitation.stat().st_mode) == 0o600
    invitation.write_bytes(pasted(invitation.read_text()))
    assert dialled(invitation) == (MAPPED.address, KEY)


@pytest.mark.parametrize(
    "text", ["", KEY.hex(), f"heturun-invite/w0:7000/{KEY.hex()[:-1]}", f"heturun-invite/w0:0/{KEY.hex()}"]
)
def test_a_damaged_invitation_is_refused_without_showing_the_key(invitation, text):
    invitation.write_text(text)
    with pytest.raises(UserError, match="copy the launcher's --invite file") as error:
        dialled(invitation)
    assert KEY.hex()[:20] not in str(error.value)


def test_a_rerun_keeps_the_key_and_the_address_unless_it_states_another(invitation):
    def endpoint(listen=None, public_address=None):
        return choose_endpoint(invitation, listen=listen, public_address=public_address)

    assert endpoint() == MAPPED
    assert endpoint(listen=7001) == Endpoint(MAPPED.address, 7001)
    assert endpoint(public_address="2001:db8::1") == Endpoint("[2001:db8::1]:7000", 7000)
    write_invitation(invitation, read_key(invitation, remedy=""), Endpoint("[2001:db8::1]:7001", 7001))
    assert dialled(invitation) == ("[2001:db8::1]:7001", KEY)
    assert endpoint(listen=7002) == Endpoint("[2001:db8::1]:7002", 7002)


@pytest.mark.parametrize("port", [0, 70000])
def test_a_rerun_replaces_an_impossible_port(invitation, monkeypatch, port):
    monkeypatch.setattr("heturun.replan.invitation._free_port", lambda: 7005)
    monkeypatch.setattr("heturun.replan.invitation._own_address", lambda: "here")
    invitation.write_text(f"heturun-invite/w0:{port}/{KEY.hex()}")
    assert choose_endpoint(invitation, listen=None, public_address=None) == Endpoint("here:7005", 7005)
    invitation.write_text(f"heturun-invite/w0:7001/{KEY.hex()}\nlisten/{port}")
    assert choose_endpoint(invitation, listen=None, public_address=None) == Endpoint("w0:7001", 7001)


@pytest.mark.parametrize(
    ("workers", "flags", "pipelines"),
    [("0", [], 1), ("0", ["--placement", "auto"], 1), ("1", ["--placement", "2x3"], 3), ("2", [], 2)],
)
def test_one_flag_stands_for_four_and_the_layout_may_exceed_the_workers(invitation, workers, flags, pipelines):
    options, plan = planned(["-w", workers, "--invite", str(invitation), "installed-tool", *flags])
    assert (options.replan, options.relay, options.listen, options.key_file) == (True, True, 7000, invitation)
    assert plan.placement.num_pipelines == pipelines
    assert [node.workers for node in plan.cluster.nodes] == [int(workers)]


def test_a_launcher_without_a_worker_needs_no_script(invitation):
    _, plan = planned(["-w", "0", "--invite", str(invitation), "--trainer", "python3", "not-here.py"])
    assert plan.command[-1] == "not-here.py"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("-w 0 --replan", "unless hosts join with --invite"),
        ("-w 1 --public-address w0", "only with --invite"),
        ("-w 1 --invite a --key-file b", "remove --key-file"),
        ("-w 1 --invite a --public-address http://w0", "expected HOST or HOST:PORT"),
        ("-w 1 --invite a --public-address w0:70000", "expected HOST or HOST:PORT"),
    ],
)
def test_wrong_options_are_refused(options, message):
    with pytest.raises(UserError, match=message):
        planned([*options.split(), "installed-tool"])
