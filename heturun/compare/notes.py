"""The text around a comparison's table, which the terminal, table.md and the page all show."""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from heturun.compare.differences import describe_setups, differences, partition_lines, warning_lines
from heturun.compare.results import Comparison
from heturun.compare.table import Aggregate
from heturun.compare.verdicts import ONE_ROUND, UNRANKED, caveats, conclusions, partial_notice

SIMULATED = "All figures are simulated from the profile's times; no job has run."


class Notes(NamedTuple):
    """Sentences, and `lists` of lines by their headings. `partial` is shown first, unless it is empty."""

    partial: str
    conclusions: Sequence[str]
    setups: Sequence[str]
    caveats: Sequence[str]
    lists: Mapping[str, Sequence[str]]

    @classmethod
    def of(cls, comparison: Comparison, aggregates: Sequence[Aggregate]) -> Notes:
        partitions = {"Blocks per stage, and micro-batches per batch": partition_lines(comparison)}
        if comparison.is_simulated:  # without noise, there is nothing to test
            lists = {**partitions, "Assumptions": warning_lines(comparison)}
            return cls(partial_notice(comparison), [SIMULATED], [], [], lists)
        sentences = conclusions(aggregates)
        has_one_round = all(result.trial.round == 1 for result in comparison.all_results)
        if comparison.command and has_one_round and ONE_ROUND in sentences:
            sentences[sentences.index(ONE_ROUND)] += " Run the command again with --rounds 3."
        if comparison.command and any(UNRANKED in sentence for sentence in sentences):
            remedy = "More --rounds" if comparison.target is None else "More --rounds, or a smaller --eval-steps,"
            sentences.append(f"{remedy} may settle the order of the runs that cannot be ranked.")
        lists = {"Differences in the settings": differences(comparison), **partitions}
        lists["Warnings"] = warning_lines(comparison)
        return cls(partial_notice(comparison), sentences, describe_setups(comparison), caveats(aggregates), lists)

    def paragraphs(self, escape: Callable[[str], str] = str) -> list[str]:
        """Return the notes as paragraphs of Markdown, whose text has passed through `escape`."""
        paragraphs = [escape(sentence) for sentence in (*self.conclusions, *self.setups, *self.caveats)]
        for heading, lines in self.lists.items():
            if lines:
                paragraphs.append("\n".join([f"{heading}:", *(f"- {escape(line)}" for line in lines)]))
        return paragraphs
