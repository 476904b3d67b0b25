"""Registry of heturun's subcommands. To add one, write a module with `main(argv) -> exit status` and list it here.

If the first argument is not a subcommand, `run` is assumed.
"""

from pipeline.core.registry import RegistryEntry

COMMANDS: dict[str, RegistryEntry] = {
    "run": RegistryEntry(
        entry_point="heturun.commands.run:main", help="launch a command on every device of a layout (the default)"
    ),
    "compare": RegistryEntry(
        entry_point="heturun.commands.compare:main", help="run several training configurations and compare them"
    ),
    "join": RegistryEntry(
        entry_point="heturun.commands.join:main", help="add this machine to a running job, without ssh"
    ),
    "jobs": RegistryEntry(
        entry_point="heturun.commands.jobs:main", help="list or delete the snapshots of unfinished --replan jobs"
    ),
    "init": RegistryEntry(
        entry_point="heturun.commands.init:main", help="write the training scripts and their example files here"
    ),
    "doctor": RegistryEntry(
        entry_point="heturun.commands.doctor:main", help="check hosts, GPUs and network links before a job"
    ),
    "top": RegistryEntry(entry_point="heturun.commands.top:main", help="show the live status of a running job"),
    "report": RegistryEntry(
        entry_point="heturun.commands.report:main", help="build an HTML report from comparisons or training runs"
    ),
    "export": RegistryEntry(
        entry_point="heturun.commands.export:main",
        help="export a checkpoint's model for from_pretrained, or as a safetensors file",
    ),
    "profile": RegistryEntry(
        entry_point="heturun.commands.profile:main",
        help="measure per-block compute and memory, and the links between hosts",
    ),
    "plan": RegistryEntry(
        entry_point="heturun.commands.plan:main",
        help="search for the best placement, partition, schedule and synchroniser",
    ),
    "simulate": RegistryEntry(
        entry_point="heturun.commands.simulate:main", help="predict a run's throughput without running it"
    ),
    "trace": RegistryEntry(
        entry_point="heturun.commands.trace:main", help="find the bottlenecks in a run recorded with --trace"
    ),
    "tune-consensus": RegistryEntry(
        entry_point="heturun.commands.tune_consensus:main",
        help="tune the consensus step size of compressed gossip (CHOCO-SGD)",
    ),
    "prepare-wiki": RegistryEntry(
        entry_point="pipeline.datasets.nlp.prepare_wiki:main",
        help="convert Wikipedia to HDF5 shards for BERT",
    ),
}
