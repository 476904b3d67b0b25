"""Run a host's command once, alone, to compare its model, data and options with the job's and to measure its devices.

The command runs as rank 0 of the attempt that published the job's identity, but contacts no other rank.
`pipeline.train.attempts.job_identity` answers and exits where training would begin.
"""

import json
import os
import subprocess
import tempfile
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from heturun.agent.main import LOOPBACK, explain_spawn_error, with_host_defaults
from heturun.launch.backends.launchers import tied
from heturun.launch.process_plan import is_outer_job_variable
from heturun.replan.host.assignment import HostConfig, JobShape
from pipeline.cluster.standby.client import with_recorder
from pipeline.core.extra_arguments import PROBE
from pipeline.errors import UserError
from pipeline.placement import Device

PROBE_S = 1800.0  # the command may have to download its model and data
_HOST = "newcomer-itself"


class CommandDiffers(UserError):
    """A command has run, and has another version, model, data set or option than the job."""


def probe(
    config: HostConfig, reference: Mapping[str, Any], state_directory: Path | None = None, *, relay: bool = False
) -> list[list[float]]:
    """Return the speed and the bytes of memory of each worker that the host offers.

    Args:
        reference: the job's "identity", as rank 0 has published it, and "shape", the `JobShape` of that attempt.
        state_directory: the state directory of a joining host.
        relay: the job has --relay.

    Raises:
        UserError: the command fails, or it differs from the job's (`CommandDiffers`).
    """
    if relay:
        config = config.on_loopback()
    env = _lone_worker_environment(config, JobShape.from_values(reference["shape"]))
    with tempfile.TemporaryDirectory(prefix="heturun.probe.") as directory:
        path = Path(directory, "probe.json")
        log = Path(directory, "output")
        asked = {"identity": reference["identity"], "workers": config.workers, "gpus": config.gpus, "relay": relay}
        asked["directory"] = None if state_directory is None else str(state_directory)
        path.write_text(json.dumps(asked))
        status = _run(config, with_recorder(config.command, {**env, PROBE: str(path)}), log)
        answer = json.loads(path.read_text())
        if "problem" not in answer:
            last = [line.strip() for line in log.read_text(errors="replace").splitlines() if line.strip()][-1:]
            raise UserError(f"its command exited with status {status} before training: {''.join(last) or 'no output'}")
    if answer["problem"] is not None:
        raise CommandDiffers(answer["problem"])
    return list(answer["devices"])


def _lone_worker_environment(config: HostConfig, shape: JobShape) -> dict[str, str]:
    """Return the variables of an attempt's rank 0, moved to the first device of this host."""
    own_device = Device(_HOST, "gpu" if config.gpus else "cpu", 0)
    others = [worker.device for worker in shape.placement.workers()[1:]]
    placement = shape.placement.with_devices([own_device, *others])
    plan = replace(shape, hosts={**shape.hosts, _HOST: 1}, placement=placement).plan(config, _HOST)
    alone = {"MASTER_ADDR": LOOPBACK, "LOCAL_WORLD_SIZE": str(max(1, config.workers))}
    outer = {name: value for name, value in os.environ.items() if not is_outer_job_variable(name)}
    changed = {**outer, **plan.env, **plan.processes[0].env, **alone}
    return with_host_defaults({name: value for name, value in changed.items() if value is not None})


def _run(config: HostConfig, env: Mapping[str, str], log: Path) -> int:
    with log.open("wb") as output:
        streams: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
        try:
            done = subprocess.run(tied(config.command), cwd=config.directory, env=env, timeout=PROBE_S, **streams)
        except subprocess.TimeoutExpired:
            raise UserError(
                f"the training command did not finish starting up within {PROBE_S:g} s; run it directly on the host to "
                "see where it stalls"
            ) from None
        except OSError as error:
            raise UserError(explain_spawn_error(error, config.command, config.directory)) from None
    return done.returncode
