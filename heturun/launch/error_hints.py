"""What helps where a host cannot be reached, or nothing starts there: ssh and Python only say what is wrong."""

from __future__ import annotations

import re

from heturun.launch.cluster_config import Node

REMEDIES = (  # what ssh or Python says, and what helps
    (r"permission denied|too many authentication", "let this machine in: ssh-copy-id {login}, or give the key with -i"),
    (r"could not resolve|name or service", "correct its name, or give it `address:` in the cluster file"),
    (r"host key verification|identification has changed", "if it was set up anew: ssh-keygen -R {host}"),
    (r"connection refused", "start its ssh server, or give its `port:` in the cluster file"),
    (r"timed out|no route|unreachable|no answer", "is it switched on, and are its `address:` and `port:` right?"),
    (r"no module named|no such file|not found", "install heturun there, at the same path as here"),
    (r"install openssh", "then try again"),
)


def hint_for(said: str, node: Node) -> str | None:
    """What helps against these words about a host, if anybody knows.

    >>> hint_for("ssh: connect to host w1 port 22: Connection refused", Node(host="w1"))
    'start its ssh server, or give its `port:` in the cluster file'
    """
    remedy = next((remedy for words, remedy in REMEDIES if re.search(words, said, re.IGNORECASE)), None)
    return remedy and remedy.format(host=node.host, login=login(node))


def login(node: Node) -> str:
    """What ssh calls the host."""
    return f"{node.user}@{node.host}" if node.user else node.host
