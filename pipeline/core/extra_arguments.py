"""The environment variables that carry flags, and other facts of the launch, to a training script."""

import json
import shlex
from collections.abc import Mapping
from typing import Any

from pipeline.errors import UserError

USER_ARGS = "HETURUN_ARGS"  # the user's flags; the command line overrides them
ADDED_ARGS = "HETURUN_ADDED_ARGS"  # the launcher's flags, such as --dry-run; they override the command line
COLUMNS = "HETURUN_COLUMNS"  # the width of the launcher's terminal
SPLIT_SEED = "HETURUN_SPLIT_SEED"  # seed drawn by the launcher, for a program under --split that sets no seed
STARTED_FOR = "HETURUN_STARTED_FOR"  # JSON: the options from which the launcher derived the processes, and the chief
NO_ENCRYPTION = "HETURUN_NO_ENCRYPTION"
NO_PLOTS = "HETURUN_NO_PLOTS"
NO_STANDBY = "HETURUN_NO_STANDBY"
REQUIRE_ENCRYPTION = "HETURUN_REQUIRE_ENCRYPTION"
HOST_DIRECTORY = "HETURUN_HOST_DIRECTORY"  # under --replan: where this host keeps its state of the job
ATTEMPT = "HETURUN_ATTEMPT"  # under --replan: the number of the attempt
COMPARES = "HETURUN_COMPARES"  # under --max-restarts: the worker checks that its program is as at its first start
RELAY_GATEWAY = "HETURUN_RELAY_GATEWAY"  # under --relay: the name of this host's gateway
STANDBY = "HETURUN_STANDBY"  # tells the agents the directory of their host's standby
TRIAL = "HETURUN_TRIAL"  # the run is a measurement of `heturun compare`, with a state of its own (`trials.py`)
TRIAL_TARGET = "HETURUN_TRIAL_TARGET"  # the trial stops at the first validation that meets this --target
TRIAL_GOES_ON = "HETURUN_TRIAL_GOES_ON"  # the trial only checks its target, and trains to the end
TRIAL_PROFILES = "HETURUN_TRIAL_PROFILES"  # the directory in which trials share their measurements of the blocks
PROBE = "HETURUN_PROBE"  # a file: compare this command with the job that its host is to join, and do not train
START_AFRESH = "HETURUN_START_AFRESH"  # the launcher has --start-afresh


def started_for(environment: Mapping[str, str]) -> dict[str, Any]:
    """Return the value of `STARTED_FOR`."""
    return dict(json.loads(environment.get(STARTED_FOR) or "{}"))


def is_switched_on(environment: Mapping[str, str | None], name: str) -> bool:
    return environment.get(name) not in (None, "", "0")


def arguments_in(environment: Mapping[str, str | None], name: str) -> list[str]:
    """Return the arguments in an environment variable, split as a shell does.

    Raises:
        UserError: the variable's quotes are unbalanced.
    """
    try:
        return shlex.split(environment.get(name) or "")
    except ValueError as error:
        raise UserError(f"{name}={environment[name]}: {str(error).lower()}; quote it as you would in a shell") from None
