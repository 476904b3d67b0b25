"""How the launcher finds hosts for the next attempt: the rule for waiting, and `Relauncher` on stand-in hosts."""

import signal
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from heturun.commands.run import planned
from heturun.launch.cluster_config import Cluster, Node
from heturun.launch.events import Signalled
from heturun.launch.journal import Journal, Topic
from heturun.launch.journal_file import JournalFile
from heturun.launch.supervisor.attempts import Signals
from heturun.launch.supervisor.job import fault_policy
from heturun.replan.policy import HostWait, ReplanRules
from heturun.replan.relaunch import Pause, Relauncher
from heturun.replan.replanner import Launch
from heturun.replan.saved_work import SavedWork
from heturun.replan.waiting import JobEnds
from pipeline.placement import Placement, rcpu
from tests.unit.heturun.test_journal import COMMAND, trained


@pytest.mark.parametrize(
    ("wait_s", "may_grow", "looks", "steps"),
    [
        (10, False, "a a", "TRY GIVE_UP"),
        (0, True, "a a", "TRY GIVE_UP"),
        (2, True, "a a a a", "TRY ANNOUNCE WAIT TIME_OUT"),
        (2, True, "a a ab ab", "TRY ANNOUNCE TRY TIME_OUT"),  # a host that does not help gives no more time
        (1, True, "a a ab", "TRY ANNOUNCE TRY"),  # one that comes at the deadline is still tried
        (10, False, "ab a a", "TRY TRY GIVE_UP"),
    ],
)
def test_hosts_are_tried_after_each_change_until_one_deadline(wait_s, may_grow, looks, steps):
    wait = HostWait(wait_s=wait_s)
    taken = []
    for second, hosts in enumerate(looks.split()):
        wait, step = wait.decide(frozenset((host, False) for host in hosts), second, may_grow=may_grow)
        taken.append(step.name)
    assert taken == steps.split()


class Site:
    """Stands in for the members, the keeper and the console. The job's snapshot lies on the host `holder`."""

    superseded = has_saved = starts_over = is_resumed = is_provisional = False
    adopted = newest = relay_host = None
    here = "a"

    def __init__(self, hosts, *, holder="a", may_grow=True, wait_s=30.0, options=()):
        self.members = {}
        for host in hosts:
            self.add(host)
        self.holder = holder
        self.may_grow = may_grow
        self.attempt = 0
        self.notes = []
        self.when_waiting = lambda: None
        self.has_handed_over = False
        _, plan = planned(["-w", "2", "--replan", "installed-tool", "--placement", "2x1", *options])
        plan = replace(plan, placement=on("ab").placement)
        rules = {"faults": fault_policy(None, 0, None), "rules": ReplanRules(wait_s=wait_s)}
        self.plan = plan
        self.relauncher = Relauncher(plan, self, self, self, Signals(), folder=Path(), **rules)

    def add(self, host):
        node = Node(host=host, workers=1, chief=host == "a")
        fields = {"speeds": None, "memory": None, "leaving": False, "disk_problem": None, "starter": "launcher"}
        self.members[host] = SimpleNamespace(id=host, name=host, node=node, **fields)

    def alive(self):
        return list(self.members.values())

    def cluster(self):
        return Cluster(tuple(member.node for member in self.alive()))

    def check_disks(self):
        pass

    def begin_attempt(self):
        self.attempt += 1
        return self.attempt

    def prepare(self, attempt, *, has_checkpoint):
        return self.holder in self.members

    def hand_over(self):
        self.has_handed_over = True

    def release(self, host):
        assert self.has_handed_over
        del self.members[host]

    def note(self, *lines, **_):
        self.notes += lines
        self.when_waiting()

    def next_hosts(self, **pause):
        return "".join(self.relauncher._next_launch(Pause("a worker is lost", **pause)).placement.hosts)


def on(hosts):
    return Launch(Placement("given", tuple((rcpu(host, 0),) for host in hosts)))


def test_the_intended_layout_runs_if_its_hosts_are_there():
    site = Site("abc")
    assert site.next_hosts(launch=on("ac")) == "ac"
    assert (site.attempt, site.notes) == (1, [])


@pytest.mark.parametrize(("problem", "members"), [("leaving", ["a"]), ("disk_problem", ["a", "b"])])
def test_a_host_that_leaves_or_is_full_gets_no_worker(problem, members):
    site = Site("ab")
    setattr(site.members["b"], problem, True)
    assert site.next_hosts(launch=on("ab")) == "a"
    assert list(site.members) == members


def test_the_job_waits_for_the_host_with_its_snapshot_and_then_plans_with_it():
    site = Site("a", holder="b")
    site.when_waiting = lambda: site.add("b")
    assert site.next_hosts(launch=on("a")) == "ab"
    (note,) = site.notes
    assert "the remaining hosts (a) have no complete snapshot; waiting up to 30 s" in note


@pytest.mark.parametrize("is_kept", [True, False])
def test_a_job_that_waits_after_a_boot_names_the_checkpoint_in_its_journal(tmp_path, is_kept):
    checkpoint = tmp_path / "step-00000020"
    if is_kept:
        checkpoint.mkdir()
    earlier = trained(tmp_path)
    earlier.add(Topic.SAVE, str(checkpoint))
    earlier.end(143, "ended by SIGTERM")

    site = Site("a", options=["--checkpoint", str(tmp_path), "--resume"])
    site.journal = Journal(COMMAND, JournalFile(tmp_path))
    site.saved_work = SavedWork(site.plan, site.journal, site.note)
    site.relauncher._adopt()
    site.when_waiting = lambda: site.add("b")
    assert site.next_hosts(rejected=True) == "ab"
    assert site.notes[-1].endswith(f"last checkpoint: {checkpoint}" if is_kept else "nothing is saved")


def test_hosts_on_which_the_layout_did_not_start_are_not_tried_again():
    site = Site("a")
    site.when_waiting = lambda: site.add("b")
    assert site.next_hosts(rejected=True) == "ab"
    assert site.attempt == 1


@pytest.mark.parametrize(
    ("options", "message"),
    [({"may_grow": False}, "^a worker is lost; .* no complete snapshot$"), ({"wait_s": 0.1}, "--wait-for-hosts 0.1$")],
)
def test_the_job_ends_if_no_host_comes(options, message):
    with pytest.raises(JobEnds, match=message) as end:
        Site("a", holder="b", **options).next_hosts()
    assert end.value.status == 1


def test_ctrl_c_ends_the_wait():
    site = Site("a", holder="b")
    site.when_waiting = lambda: site.relauncher._waiter.events.put(Signalled(signal.SIGINT))
    with pytest.raises(JobEnds, match="ended by SIGINT") as end:
        site.next_hosts()
    assert end.value.status == 130
