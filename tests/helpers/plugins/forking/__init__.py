"""Starts the Python scripts of a test's jobs as forks of a server that has already imported torch.

Importing torch, torchvision and the rest takes a worker several seconds, far longer than a test's job trains. With
`pytest --fork-server`, every `python FILE.py ...` that a test marked `forkable` starts, directly or through heturun,
mpirun or a shell, is run like this:

    launcher --starts--> proxy --arguments, environment, directory, open files--> server --forks--> script
                           ^   ------------------------- signals ------------------------------->     |
                           +-------------------------- exit status -----------------------------------+

The server is that of heturun's standby (`pipeline/cluster/standby/`), with a fixed list of imports. Jobs get no standby
of their own unless HETURUN_NO_STANDBY is 0.

The proxy is the process that was started: `site/sitecustomize.py` takes it over before it has imported anything. It
ends as the script ends, and the script is killed if the proxy is. Parameter servers are forked too. The launcher,
its agents and the coordinator stay ordinary processes. So does a script whose interpreter or import-time
environment differs from the server's. On a host of `netns.py`, the fork joins its proxy there (`hosts.py`).
`forkable(transformers=True)` selects servers that have also imported transformers and peft. A test that sets PYTHONPATH
takes it from `plugin.python_path`. A `forkable` test fails if a script of it was not forked.

Do not mark a test `forkable` if it observes what forking changes:

- The script has another process id than the one that its launcher knows, and is not the launcher's descendant.
- SIGSTOP sent to the proxy does not stop the script; send it to `proxy.script_pid(pid)`.
- Its imports are already done: it starts sooner and has more memory mapped.
- After success it joins its threads and runs its `atexit` handlers, but runs no destructors.
"""
