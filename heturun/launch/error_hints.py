"""Remedies for the errors of ssh, Python and torch when a host is unreachable, or a process fails."""

import re
import shlex
from collections.abc import Sequence

from heturun.launch.cluster_config import Node
from pipeline.core.options.argparser import launcher_option_error

REMEDIES = (  # (pattern in the error message, remedy)
    (
        r"permission denied|too many authentication",
        "authorise this machine with ssh-copy-id {login}, or pass the key with -i",
    ),
    (r"could not resolve|name or service", "correct its name, or set its `address:` in the cluster file"),
    (r"host key verification|identification has changed", "if the host was reinstalled, run {forget_key}"),
    (r"connection refused", "start its ssh server, or set its `port:` in the cluster file"),
    (
        r"exchange_identification|connection (closed|reset) by (?!unknown)\S+ port",
        "its ssh server drops logins; check its log, and MaxStartups in its sshd_config",
    ),
    (r"timed out|no route|unreachable|no answer", "is it switched on, and are its `address:` and `port:` right?"),
    (r"no module named|no such file|not found", "install heturun and its dependencies there, at the same path as here"),
    (r"install openssh", "then try again"),
)
# The error of a missing rendezvous variable, as worded by torch, Accelerate or a script that reads the variable.
NO_RENDEZVOUS = re.compile(r"MASTER_(ADDR|PORT) (expected|env not set)|KeyError: 'MASTER_(ADDR|PORT)'")
NO_RENDEZVOUS_REMEDY = (
    "the program expects torchrun's variables; "
    "put --ddp before the command, or --trainer to let heturun train the model of a transformers Trainer"
)
# torch reuses its keys in the store, so a rank may read another's address in a process group that has ended.
STALE_ADDRESS = re.compile(r"connectFullMesh failed.*(Connection refused|timed out connecting)", re.DOTALL)
STALE_ADDRESS_REMEDY = (
    "if the program has destroyed a process group and makes another, give each group a new port, in MASTER_PORT or "
    "init_method='tcp://...'"
)
# Kernels run after their launch, so the traceback is that of a later call.
DEVICE_ASSERTION = "device-side assert triggered"
DEVICE_ASSERTION_REMEDY = (
    "a GPU kernel has refused its input, most often a token id or a label that is out of range for the model; "
    "check the data, or run with CUDA_LAUNCH_BLOCKING=1 to see the operation in the traceback"
)
# The error of a script's own parser: argparse's, and that of transformers' HfArgumentParser.
_UNKNOWN_ARGUMENTS = re.compile(r"(?:unrecognized arguments|not used by the HfArgumentParser): (.*)")


def misplaced_option(lines: Sequence[str]) -> str | None:
    """Return the remedy if a script's own parser has rejected an option of the launcher."""
    rejected = " ".join(_UNKNOWN_ARGUMENTS.findall("\n".join(lines)))
    return launcher_option_error(re.findall(r"[-\w]+", rejected))


def hint_for(message: str, node: Node, *, output: str = "") -> str | None:
    """Return the remedy for an error message about `node`, or None if none is known.

    `output` is all that ssh has printed, if `message` is only its last line.

    >>> hint_for("ssh: connect to host w1 port 22: Connection refused", Node(host="w1"))
    'start its ssh server, or set its `port:` in the cluster file'
    """
    remedy = next((remedy for pattern, remedy in REMEDIES if re.search(pattern, message, re.IGNORECASE)), None)
    return remedy and remedy.format(login=login(node), forget_key=_forget_key(output or message, node))


def _forget_key(output: str, node: Node) -> str:
    """Return the command that removes a host's old key, with the file and the name that ssh has reported."""
    file = re.search(r"Offending \S+ key in (.+):\d+", output)
    name = re.search(r"[Hh]ost key for (\S+) has changed", output)
    if file is None or name is None:
        return f"ssh-keygen -R {node.host}"
    return shlex.join(["ssh-keygen", "-f", file[1], "-R", name[1]])


def login(node: Node) -> str:
    """Return the ssh destination: "user@host" or "host"."""
    return f"{node.user}@{node.host}" if node.user else node.host


def remedy_for_output(lines: Sequence[str], *, is_ddp: bool) -> str | None:
    """Return the remedy for the error in the last lines of a failed worker, if heturun knows one."""
    text = "\n".join(lines)
    if not is_ddp and NO_RENDEZVOUS.search(text):
        return NO_RENDEZVOUS_REMEDY
    if is_ddp and STALE_ADDRESS.search(text):
        return STALE_ADDRESS_REMEDY
    if DEVICE_ASSERTION in text:
        return DEVICE_ASSERTION_REMEDY
    return misplaced_option(lines)
