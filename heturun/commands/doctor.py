"""Check hosts, GPUs and network links for problems that would stop a job, and suggest remedies."""

from collections.abc import Sequence
from pathlib import Path

from heturun.commands.parser import subcommand_parser
from heturun.commands.run import working_directory
from pipeline.core.limits import MAX_TIMEOUT_S, check_limit
from pipeline.errors import UserError

EPILOG = "Checks this machine, every host in the cluster file, and the links between them, and runs an empty job."


def main(argv: Sequence[str]) -> int:
    """Print the findings; return 1 if any would stop a job or make it wrong, or if the training check fails, else 0."""
    parser = subcommand_parser(
        "doctor", usage="heturun doctor [--train] [-c FILE.yml] [-i KEYFILE]", about=__doc__, epilog=EPILOG
    )
    add = parser.add_argument
    add("--train", action="store_true", help="also train tiny models, and compare with plain PyTorch and Trainer")
    add("-c", "--config", type=Path, metavar="FILE.yml", help="cluster file (default: this machine alone)")
    add("-i", "--identity", type=Path, metavar="KEYFILE", help="ssh private key for remote hosts")
    add("--timeout", type=float, default=60.0, metavar="S", help="seconds for a host to answer (default: 60)")
    options = parser.parse_args(argv)
    if not 0 < options.timeout < float("inf"):
        raise UserError(f"--timeout {options.timeout:g}: expected a positive number of seconds")
    check_limit("--timeout", options.timeout, MAX_TIMEOUT_S)
    if options.identity is not None and not options.identity.is_file():
        raise UserError(f"-i {options.identity}: no such file; pass the private key, e.g. ~/.ssh/id_ed25519")

    from heturun.doctor.checks import findings
    from heturun.doctor.runner import examine
    from heturun.doctor.trial_start import check_start
    from heturun.launch.cluster_config import load_cluster, this_machine

    cluster = this_machine(workers=1, servers=0) if options.config is None else load_cluster(options.config)
    directory = working_directory()
    hosts, links, nccl = examine(
        cluster, identity=options.identity, directory=directory, within_s=options.timeout, with_inventory=options.train
    )
    all_findings = findings(hosts, links, directory=directory, nccl=nccl)
    print(*all_findings, sep="\n", flush=True)
    if all(host.facts is not None for host in hosts) and all(link.carried is not None for link in links):
        start = check_start(options.config, identity=options.identity, within_s=options.timeout)
        print(start, flush=True)
        all_findings.append(start)
    if options.train:
        from heturun.doctor.training.launch import check_training

        if not check_training(cluster, hosts, identity=options.identity):
            return 1
    return 1 if any(finding.remedy for finding in all_findings) else 0
