"""Put users' text into Markdown so that it shows as typed, on GitHub and in TensorBoard alike."""

import re

_ENTITIES = str.maketrans({"&": "&amp;", "<": "&lt;", ">": "&gt;", "~": "&#126;", "$": "&#36;"})
_SPECIAL = re.compile(r"[\\`*\[\]|#]|(?<![^\W_])_|_(?![^\W_])")  # an underscore inside a word is plain text


def escape_markdown(text: str) -> str:
    r"""Escape text for a table cell or a heading; line breaks become spaces.

    >>> print(escape_markdown("<b>local_sgd</b> | _a_ *"))
    &lt;b&gt;local_sgd&lt;/b&gt; \| \_a\_ \*
    """
    return _SPECIAL.sub(r"\\\g<0>", " ".join(text.splitlines())).translate(_ENTITIES)
