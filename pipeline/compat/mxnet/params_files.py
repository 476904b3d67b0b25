"""Write MXNet-style checkpoints: PREFIX-0001.params after each epoch, and PREFIX-symbol.json describing the network.

The .params files are compatible with MXNet in both directions. The symbol file that we write is a short description of
our own. MXNet's is an operator graph, which we do not interpret: the names and shapes of the weights then decide
whether they fit. MXNet cannot load a checkpoint without its graph, so MXNet's symbol file is never replaced.
"""

import json
from collections.abc import Callable, Mapping
from pathlib import Path

from torch import Tensor

from pipeline.compat.mxnet.flags import MxArgs
from pipeline.compat.mxnet.translate import weights_file
from pipeline.core.io.atomic_write import atomic_replace
from pipeline.core.io.safe_parse import parse_json
from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.train.checks.output_paths import Output, check_outputs_writable
from pipeline.zoo.mxnet.params import to_bytes, to_mxnet_names

logger = get_logger(__name__)

DESCRIBED_FLAGS = ("network", "num_layers", "num_classes", "image_shape", "dtype")
DESCRIPTION_KEY = "heturun"  # top-level key of our description


def description(args: MxArgs) -> dict[str, object]:
    return {name: args[name] for name in DESCRIBED_FLAGS}


def _may_replace(path: Path) -> bool:
    """Return whether `path` is absent or holds a description of ours, as opposed to MXNet's graph or anything else."""
    try:
        content = parse_json(path.read_bytes())
    except FileNotFoundError:
        return True
    except OSError, ValueError:
        return False
    return isinstance(content, dict) and content.keys() == {DESCRIPTION_KEY}


def check_description(args: MxArgs) -> None:
    """Check that PREFIX-symbol.json describes the requested network.

    Raises:
        UserError: it describes another network, or cannot be read.
    """
    path = Path(f"{args['model_prefix']}-symbol.json")
    try:
        content = parse_json(path.read_bytes())
    except (OSError, ValueError) as error:
        raise UserError(f"{path}: cannot be read ({error}); --load-epoch needs it as well as the weights") from None
    stored = content.get(DESCRIPTION_KEY) if isinstance(content, dict) else None
    if stored is None:
        return
    for name, value in description(args).items():
        if name != "dtype" and stored.get(name) != value:
            flag = f"--{name.replace('_', '-')}"
            raise UserError(
                f"{flag} {value}: {path} was saved with {stored.get(name)}; use that value or another --model-prefix"
            )


class ParamsFiles:
    """Writes the weights every --save-period epochs.

    Args:
        first_epoch: epochs completed by the run that this one resumes.
        say: prints a line.

    Raises:
        UserError: the output path is not writable.
    """

    def __init__(self, args: MxArgs, *, first_epoch: int, say: Callable[[str], None]) -> None:
        self._prefix = args["model_prefix"]
        self._period = args["save_period"]
        self._description = description(args)
        self._first_epoch = first_epoch
        self._print = say
        if args["network"] == "googlenet":
            self._description["pooling"] = "floor"  # read by `pipeline.checkpointing.googlenet_pooling`
        self._symbol = Path(f"{self._prefix}-symbol.json")
        self._failure = ""  # error of the latest save, if it failed
        check_outputs_writable([Output("model_prefix", self._symbol, "whole file")])

    def keep(self, epochs: int, state: Mapping[str, Tensor]) -> None:
        """Save the weights after `epochs` epochs of this run, if due. Keys of `state` have the prefix "model."."""
        epoch = self._first_epoch + epochs
        if epoch % self._period:
            return
        weights = to_mxnet_names({name.removeprefix("model."): tensor for name, tensor in state.items()})
        path = weights_file(self._prefix, epoch)
        files = {Path(path): to_bytes(weights)}
        continued = self._first_epoch > 0 and self._symbol.exists()
        if not continued and _may_replace(self._symbol):
            files = {self._symbol: json.dumps({DESCRIPTION_KEY: self._description}, indent=1).encode(), **files}
        try:
            for name, data in files.items():
                with atomic_replace(f"--model-prefix {self._prefix}", name) as temporary:
                    temporary.write_bytes(data)
        except UserError as error:
            self._failure = str(error)
            logger.warning(f"WARNING: {self._failure}; retrying after the next epoch")
            return
        self._failure = ""
        self._print(f'Saved checkpoint to "{path}"')

    def complain(self) -> None:
        """Raise `UserError` if the latest save failed. Call this when training ends."""
        if self._failure:
            raise UserError(self._failure)
