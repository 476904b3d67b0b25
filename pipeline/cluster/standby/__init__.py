"""The standby: a process that has imported a job's libraries, and from which the workers of a relaunch are forked.

    a fresh worker ── what it has imported ──► standby ── forks ──► worker
                                                 ▲   │                ▲
                    command, variables, files    │   │ exit status    │ signals
                                                 │   ▼                │
                                                 agent ───────────────┘

    recorder.py     in a fresh worker: records its imports, as far as they do not depend on the script
    preloading.py   in the standby: repeats them, as far as a fork can inherit them, and notices changes
    main.py         the standby's process
    server.py       forks, and gives a fork the state of a process that has just been started
    protocol.py     the request for a fork
    client.py       the agent's side
    owner.py        starts and ends a standby

Whatever goes wrong here, the agent starts the worker afresh.

Repeating recorded imports keeps their order, and needs no list of libraries. The recorder is a `sitecustomize` that
removes itself, so a fresh worker's command stays as it is. The agent itself asks for the fork, and thus knows and
signals the worker's own process.

A standby belongs to a process that outlasts the attempts: a host's service, the launcher (through ssh on its other
hosts), or `heturun compare`. The tests' fork server uses `server.py` too.
"""
