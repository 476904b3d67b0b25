"""Parsing of hand-written input files: cluster files, --hetero files, traces, hostfiles and edge lists."""

import pytest

from heturun.launch.cluster_config import load_cluster
from pipeline.compat.chocosgd.hostfile import read_hostfile
from pipeline.compat.mxnet.hostfile import HostLine, read_hosts
from pipeline.core.options.units import bytes_per_second
from pipeline.core.topologies.topology import read_edges
from pipeline.errors import UserError
from pipeline.hetero.load import read_profile

NODES = "nodes: [{host: localhost, workers: 1, chief: true}]\n"


@pytest.fixture(params=["plain", "windows"])
def save(request, tmp_path):
    """Return a function that writes a file as UTF-8 with LF, or as UTF-16 with CRLF like Windows PowerShell."""

    def saved(name, text):
        windows = text.replace("\n", "\r\n").encode("utf-16")
        (tmp_path / name).write_bytes(windows if request.param == "windows" else text.encode())
        return tmp_path / name

    return saved


def test_env_values_are_kept_as_literal_strings(save):
    typed = {"PY": "3.10", "UMASK": "0022", "WALL": "12:30:00", "MASK": "0xff", "NO": "1_000", "LR": "1e-3"}
    typed |= {"DAY": "2024-01-02", "SIGN": "+1", "INF": ".inf"}
    text = NODES + "env:\n" + "".join(f"  {name}: {value}\n" for name, value in typed.items())
    assert load_cluster(save("c.yml", text)).env == typed


def test_numbers_are_decimal_and_anchors_may_be_merged_and_overridden(save):
    text = """nodes:
  - &first {host: a, workers: 010, chief: yes, gpus: [{name: 4090, speed: 1e1}]}
  - {<<: *first, host: b, chief: false, port: 0022}
"""
    first, second = load_cluster(save("c.yml", text)).nodes
    assert (first.workers, first.chief, first.cards) == (10, True, (("4090", None, 10.0),))
    assert (second.host, second.workers, second.chief, second.port) == ("b", 10, False, 22)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("nodes:\n  - host: a\n    workers: 2\n    chief: true\n    host: b\n", "line 5, column 5: key 'host'"),
        (NODES + NODES, "line 2, column 1: key 'nodes' appears twice"),
        (NODES + "env: {A: 1, 'A': 2}", "key 'A' appears twice"),
        ("nodes:\n\t- host: a\n", "line 2, column 1: the line is indented with a tab"),
        ("nodes:\n  - host:\xa0a\n    workers: 1", "no-break space"),
        (NODES + "---\n" + NODES, "line 2, column 1: expected a single document"),
        ("nodes: [{host: a, workers: 1:30, chief: true}]", "found '1:30'"),
    ],
)
def test_a_cluster_file_that_would_be_misread_is_refused(save, text, expected):
    with pytest.raises(UserError, match=expected):
        load_cluster(save("c.yml", text))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("100Mb/s", 12.5e6), ("100Mbps", 12.5e6), ("100mbit", 12.5e6), ("100 MBit/s", 12.5e6), ("1Tb", 125e9),
        ("100MB/s", 1e8), ("100MBps", 1e8), ("2kB", 2e3), ("1GiB/s", 2**30), ("1e9", 1e9), ("1E9B", 1e9),
    ],
)  # fmt: skip
def test_bandwidth_units_distinguish_bits_from_bytes(text, expected, capsys):
    assert bytes_per_second(text) == expected
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize(
    ("text", "expected", "bits"),
    [
        ("101mb", 101e6, "101Mbit"),
        ("12.5gb", 12.5e9, "12.5Gbit"),
        ("102mb/s", 102e6, "102Mbit"),
        ("103b", 103, "103bit"),
    ],
)
def test_lower_case_unit_means_bytes_and_warns_once(text, expected, bits, capsys):
    assert bytes_per_second(text) == expected
    assert [link.bandwidth for link in read_profile(f"link:bandwidth={text}").links] == [expected]
    (warning,) = capsys.readouterr().err.splitlines()
    assert f"'{text}' is read as bytes per second; write {bits} for bits" in warning


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("- link: {bandwidth: 100mbps}", "may be bits or bytes; write Mbit or MB"),
        ("- link: {bandwidth: 100MBPS}", "may be bits or bytes"),
        ("- slow: {pipeline: 0, pipeline: 1, factor: 5}", "key 'pipeline' appears twice"),
        ("- slow:pipeline=0,pipeline=1,factor=5", "'pipeline' appears twice"),
        ("- slow: {factor: 2,5}", "unknown argument 5"),
    ],
)
def test_a_hetero_file_that_would_be_misread_is_refused(save, text, expected):
    with pytest.raises(UserError, match=expected):
        read_profile(str(save("h.yml", text)))


def test_numbers_in_hetero_files_and_options_keep_their_values(save):
    text = "- collect: {every: 075, seconds: 0.00005}\n- collect: every=9, seconds=1e-4 - 2e-4\n"
    found = read_profile(f"{save('h.YML', text)}+link:bandwidth=1e+9+0.5")
    first, second, third = found.pauses
    assert (first.every, first.seconds) == (75, (5e-5, 5e-5)) and second.seconds == (1e-4, 2e-4)
    assert third.seconds == 0.5 and found.links == read_profile("link:bandwidth=1e+9").links != ()


@pytest.mark.parametrize(
    "text",
    [
        "\ufefftime_s,speed\n0,1\n20,0.4\n",
        "time_s;speed\n0;1\n20;0,4\n",
        "sep=;\nTime_s;Speed;;\n;;;\n0;1,000;;\n20;0,400;;\n;;;\n",
        "time_s\tspeed\n0\t100%\n20\t40%",
        '"time_s", "speed"\n"0","1"\n"20","0,4"',
        "Speeds of May 3,\n\nspeed,time_s # measured\n1,0\n.4,2e1\n",
        ",time_s,speed\n0,0,1\n1,20,0.4\n",
    ],
)
def test_trace_accepts_spreadsheet_csv_dialects(save, text):
    (trace,) = read_profile(f"trace:{save('t.csv', text)}").slowdowns
    assert (trace.times, trace.speeds) == ((0, 20), (1, 0.4))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("time_s;speed\n0;1\n1.200;0,4", "line 3: the comma in '0,4' is ambiguous"),
        ('time_s,speed\n0,1\n"1,200",0.4', "line 3: the comma in '1,200' is ambiguous"),
        ('time_s,speed\n"1,200",1', "ambiguous"),
        ("time_s,speed\n0,1\n20,0,4", "line 3: 3 numbers for 2 columns"),
        ("time_s,speed,Speed\n0,0.5,0.5", "column 'speed' appears twice"),
        ("time_s,speed\n0,1\n#DIV/0!,0.4", "line 3: #DIV/0! is a spreadsheet error"),
        ("time_s,speed\nnan,1", "line 2: nan,1 is not all numeric"),
        ("0,1\ntime_s,speed\n20,0.4", "expected a header line such as time_s,speed"),
    ],
)
def test_an_ambiguous_trace_is_refused(save, text, expected):
    with pytest.raises(UserError, match=expected):
        read_profile(f"trace:{save('t.csv', text)}")


@pytest.mark.parametrize(
    "text",
    ["\ufeffa slots=2\r\n", "a slots=2 max_slots=8", "a\tmax-slots = 2  # small", "a Slots=2\nb slots=0", "a cpu=2",
     "a\ra\r", "a 2 all.q@a UNDEFINED"],
)  # fmt: skip
def test_mxnet_and_mpi_hostfile_parsers_agree_on_slots(text):
    assert read_hosts(text) == [HostLine("a")] * 2
    assert [host for host, slots in read_hostfile(text, cores=7) for _ in range(slots)] == ["a", "a"]


def test_host_without_slots_gets_all_cores_for_mpirun_and_one_slot_for_mxnet():
    assert read_hostfile("a\nb:3", cores=8) == [("a", 8), ("b", 3)]
    assert read_hosts("a\nb:3") == [HostLine("a"), HostLine("b", 3)]


@pytest.mark.parametrize("line", ["a,b", "a slots=1 slots=2", "a slot=2", "a slots=-1", "a slots=2.5"])
def test_invalid_host_entry_is_reported_with_its_line_number(line):
    with pytest.raises(UserError, match=r"line 2: .* is not a host entry"):
        read_hostfile(f"w0\n{line}")


@pytest.mark.parametrize(
    "text",
    [
        "0 1\n1 2\n",
        "0,1\n1, 2\n,\n",
        "0 1 {}\n1 2 {}",
        "Source;Target\n0;1\n1;2",
        "0-1\n1\t2  # last",
        '"0","1"\n2 <-> 1',
    ],
)
def test_edge_list_accepts_common_formats(save, text):
    assert read_edges(str(save("e.txt", text))) == ({1}, {0, 2}, {1})


def test_arrows_are_directed_edges_and_edge_weights_are_rejected(save):
    assert read_edges(str(save("e.txt", "0 -> 1\n1>2\n2 > 0"))) == ({2}, {0}, {1})
    for line in ("0 1 {'weight': 3}", "0,1,0.5", "0 -1"):
        with pytest.raises(UserError, match=r"line 1: .* expected two pipeline indices"):
            read_edges(str(save("e.txt", line)))
