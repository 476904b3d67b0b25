"""The subcommands of heturun: a new one is one new file with a function `words -> exit status`, and one line here.

`heturun NAME ...` runs it; where the first word is none of them, it is `run`.
"""

from __future__ import annotations

from pipeline.core.registry import RegistryEntry

COMMANDS: dict[str, RegistryEntry] = {
    "run": RegistryEntry(
        home="heturun.commands.run:main", help="start a command on every device of a layout; may be left out"
    ),
    "init": RegistryEntry(
        home="heturun.commands.init:main", help="write the training scripts, device_list.py and config/ here"
    ),
    "compare": RegistryEntry(
        home="heturun.commands.compare:main", help="train in several ways, and say how they differ"
    ),
    "report": RegistryEntry(
        home="heturun.commands.report:main", help="the page of a comparison, or of any runs, again"
    ),
    "profile": RegistryEntry(
        home="heturun.commands.profile:main",
        help="what a model's blocks cost on every device, and messages between hosts",
    ),
    "simulate": RegistryEntry(
        home="heturun.commands.simulate:main", help="how fast a run would be, without running it"
    ),
    "trace": RegistryEntry(
        home="heturun.commands.trace:main", help="who waited for whom in a run with --trace, and what would help"
    ),
    "top": RegistryEntry(home="heturun.commands.top:main", help="how a running job does, each second"),
    "doctor": RegistryEntry(
        home="heturun.commands.doctor:main", help="what would keep a job from running on these hosts, and the remedy"
    ),
    "plan": RegistryEntry(
        home="heturun.commands.plan:main", help="which devices, stages, cut and schedule train a model fastest"
    ),
    "tune-consensus": RegistryEntry(
        home="heturun.commands.tune_consensus:main", help="the step size with which replicas that gossip agree soonest"
    ),
    "prepare-wiki": RegistryEntry(
        home="pipeline.datasets.nlp.prepare_wiki:main", help="convert plain Wikipedia text to HDF5 shards for BERT"
    ),
}
