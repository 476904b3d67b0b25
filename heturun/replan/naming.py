"""Learn the job's directory from a worker, and only then decide whether the command continues an earlier job.

    start as a new job ──► a worker names the directory, and all wait ──► `start_rule.py` ──► a new job: they go on
                                                                                └──► an earlier job: `StartAgain`

So a new job runs its script once. Until the decision the job is *provisional*: it has only the cluster's hosts that
answer, admits no others, and changes nothing that an earlier job has left. Flags that name the directory spare a
continued job that first start. The workers' side is `pipeline/core/named_directory.py`.
"""

import json
from concurrent.futures import Future

from heturun.launch.events import JobEvent, Published
from heturun.launch.process_plan import ProcessPlan, shown
from heturun.launch.supervisor.job import Job
from heturun.replan.members import Members
from heturun.replan.saved_work import options_of
from heturun.replan.services import own_node
from heturun.replan.start_rule import Start
from heturun.replan.waiting import Waiter, in_background
from pipeline.cluster.launcher_client import FIRST_STEP
from pipeline.core.extra_arguments import TRIAL, is_switched_on
from pipeline.core.named_directory import MAY_BEGIN, NAMED, NAMING_RANK, NamedDirectory

ENTRY_POINTS = "heturun.fit, heturun.Trainer or a built-in script"
FLAGS = frozenset({"--checkpoint", "--resume"})


class StartAgain(Exception):
    """The launcher must decide once more what the command continues, with what its workers have shown.

    Attributes:
        named: the directory, if a worker has named it.
        difference: how the script differs from that of the job which it was about to continue.
    """

    def __init__(self, named: NamedDirectory | None, difference: str = "") -> None:
        super().__init__(named, difference)
        self.named = named
        self.difference = difference


def needs_naming(plan: ProcessPlan) -> bool:
    """Return whether a command starts as a provisional job: its flags leave a doubt about its directory."""
    if not _has_namer(plan):
        return False
    script = plan.training_script
    options = options_of(plan)
    if options is None:
        return script is not None and script.uses_trainer
    own_flags = set() if script is None else script.own_flags()  # such flags need not mean what heturun's do
    return not options.flags.keys() - own_flags >= FLAGS


def _has_namer(plan: ProcessPlan) -> bool:
    return any(node.workers for node in plan.cluster.nodes) and not is_switched_on(plan.env, TRIAL)


def why_not_replanned(plan: ProcessPlan) -> str:
    """Return the error for a program that has ended without using heturun."""
    return (
        f"--replan: {shown(plan.command):.80} exited without training through {ENTRY_POINTS}; "
        "use one of them, or remove --replan"
    )


class Naming:
    """Asks a worker of each attempt for the directory. The first answer may change the start, and later ones the link.

    Args:
        first: the plan that the user's options give.
    """

    def __init__(self, first: ProcessPlan, members: Members) -> None:
        self._first = first
        self._members = members
        self._job: Job | None = None
        self._has_named = False  # whether any attempt has named the directory
        self._named: NamedDirectory | None = None  # the running attempt's answer
        self._deciding: Future[Start] | None = None

    @property
    def _is_open(self) -> bool:
        """Whether an answer may still lead to an earlier job."""
        saved_work = self._members.saved_work
        return not self._has_named and saved_work.named is None and saved_work.start.job is None

    def begin(self, job: Job) -> None:
        """Tell an attempt which rank names the directory. The cluster's hosts share a command, but not their disks."""
        self._job = job
        self._named = None
        if not _has_namer(self._first):
            return
        ranks = [process.rank for process in job.plan.on(own_node(self._first).host)]
        if not ranks and own_node(self._first).workers and not self._members.is_provisional:
            return
        job.control.publish(NAMING_RANK, str(min(ranks, default=0)))
        if not self._is_open:
            self._let_begin()

    def observe(self, event: JobEvent) -> None:
        if not isinstance(event, Published):
            return
        saved_work = self._members.saved_work
        if event.key == NAMED and self._named is None:
            named = self._named = NamedDirectory(*json.loads(event.value))
            if self._is_open and (self._members.is_provisional or not saved_work.is_as(named)):
                self._deciding = in_background(lambda: self._members.decide(named))
            else:
                self._let_begin()
            self._has_named = True
        elif event.key == FIRST_STEP and self._named is not None:  # the workers have accepted the directory
            self._members.follow(self._named)
            self._named = None

    @property
    def is_deciding(self) -> bool:
        return self._deciding is not None

    def finds_new_job(self) -> bool | None:
        """Return whether the workers may go on, once the decision is made; else None."""
        if self._deciding is None or not self._deciding.done():
            return None
        if self._deciding.exception() is not None:
            return False
        start = self._deciding.result()
        return start.job is None and not start.refusal and not self._members.lacks_hosts

    def settle(self, waiter: Waiter) -> None:
        """Carry out the decision. Unless `finds_new_job`, call it only after the attempt has ended.

        Raises:
            StartAgain: the command continues an earlier job.
            UserError: the command is refused.
        """
        assert self._deciding is not None
        start = waiter.wait_for(self._deciding, "asking the hosts for earlier jobs")
        self._deciding = None
        if start.job is not None:
            raise StartAgain(self._members.saved_work.named)
        self._members.settle()
        self._let_begin()

    def _let_begin(self) -> None:
        assert self._job is not None
        self._job.control.publish(MAY_BEGIN, "1")
