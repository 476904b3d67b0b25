"""The text around a comparison's table, which the terminal, table.md and the page all show."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from heturun.compare.differences import describe_setups, differences, warning_lines
from heturun.compare.results import Comparison
from heturun.compare.table import ONE_ROUND, Aggregate, caveats, conclusions


class Notes(NamedTuple):
    """Sentences, and `lists` of lines by their headings."""

    conclusions: Sequence[str]
    setups: Sequence[str]
    caveats: Sequence[str]
    lists: Mapping[str, Sequence[str]]

    @classmethod
    def of(cls, comparison: Comparison, aggregates: Sequence[Aggregate]) -> Notes:
        sentences = conclusions(aggregates)
        if comparison.command and ONE_ROUND in sentences:
            sentences[sentences.index(ONE_ROUND)] += " Repeat the command with --rounds 3."
        lists = {"Differences in the settings": differences(comparison), "Warnings": warning_lines(comparison)}
        return cls(sentences, describe_setups(comparison), caveats(aggregates), lists)

    def paragraphs(self, escape: Callable[[str], str] = str) -> list[str]:
        """Return the notes as paragraphs of Markdown, whose text has passed through `escape`."""
        paragraphs = [escape(sentence) for sentence in (*self.conclusions, *self.setups, *self.caveats)]
        for heading, lines in self.lists.items():
            if lines:
                paragraphs.append("\n".join([f"{heading}:", *(f"- {escape(line)}" for line in lines)]))
        return paragraphs
