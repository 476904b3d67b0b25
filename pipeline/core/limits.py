"""Upper limits on user input, far above real use. Data and weights have no limit."""

from pipeline.errors import UserError
from pipeline.errors import shorten as shorten

MAX_CONFIG_BYTES = 16 * 10**6  # a profile, a trace of speeds, an edge list, a hostfile, a model's configuration
MAX_CONFIG_LINES = 10**6  # a trace of speeds, an edge list, a hostfile
MAX_YAML_BYTES = 10**6
MAX_YAML_VALUES = 100_000  # counted with every alias expanded
MAX_YAML_DEPTH = 50
MAX_ENV_CHARACTERS = 100_000  # longest variable in a cluster file; Linux refuses 128 KiB
MAX_HOSTFILE_SLOTS = 200_000
MAX_PROCESSES_PER_HOST = 1024  # workers, and as many servers
MAX_WORKERS = 65_536  # most workers in a job, real or simulated
MAX_ROUNDS = 10_000  # most rounds of heturun compare and heturun tune-consensus
MAX_SIMULATED_BATCHES = 10**6  # batches per pipeline
MAX_NUMBER_IN_MODEL_NAME = 20_000  # a depth or a width
MAX_EMULATED = 10**7  # largest emulated time in milliseconds, or size in megabytes
MAX_TIMEOUT_S = 10**9
OPTION_LIMITS = {  # limits on the training scripts' options, by field of `Settings`
    "batch_size": 10**8,
    "microbatches": 10_000,
    "accumulate": 100_000,
    "stages_per_worker": 1024,
    "emulate_blocks": 1024,
    "workers": 1024,
    **dict.fromkeys(("image_size", "train_crop_size", "val_crop_size", "val_resize_size"), 16_384),
    "sequence_length": 10**7,
    "timeout": MAX_TIMEOUT_S,
    "grace": MAX_TIMEOUT_S,
    "heartbeat_timeout": MAX_TIMEOUT_S,
}
MAX_INTEGER = 2**64 - 1  # any other whole number


def check_limit(option: str, value: float, limit: float) -> None:
    """Raise `UserError` if the value of an option is past its limit."""
    if value > limit:
        raise UserError(f"{option} {quoted(value)}: exceeds the limit of {limit:,}; use a smaller number")


def quoted(value: object) -> str:
    """Return the `repr` of a user's value, short enough for an error message."""
    return shorten(repr(value))
