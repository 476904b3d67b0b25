"""Find the parameters that own an optimiser's entries, if it keys its state by name, as peft's LoRA-FA does."""

import re
from collections.abc import Iterable


def owners_by_key(names: Iterable[str]) -> dict[str, str]:
    """Map each key that is named after one of these parameters to the first such parameter.

    A key without a dot must be a whole name, since it may well be a counter of the whole optimiser.

    >>> owners_by_key(["q.lora_B.weight"])
    {'q.lora_B.weight': 'q.lora_B.weight', 'q.lora': 'q.lora_B.weight', 'q.lora_B': 'q.lora_B.weight'}
    """
    owners = {}
    for name in names:
        owners[name] = name
        for separator in re.finditer(r"[._]", name):
            prefix = name[: separator.start()]
            if "." in prefix:
                owners.setdefault(prefix, name)
    return owners
