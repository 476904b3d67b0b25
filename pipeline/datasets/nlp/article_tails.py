"""Drop the end of an article in the Hub's Wikipedia, where nothing marks headings, lists and categories as such.

He retired in 2015.         the last prose

See also                    an English closing section is dropped with all that follows it
 List of footballers.

1981 births                 in any language, so are the lines after the last sentence
Living people
"""

from collections.abc import Sequence

from pipeline.datasets.nlp.sentence_splitter import ends_sentence, has_final_mark

CLOSING_HEADINGS = frozenset(("see also", "references", "notes and references", "further reading", "external links"))
LONGEST_LABEL = 150  # most characters in a heading or category
CITATIONS = 500  # characters of sentences that may follow a closing heading, however short the article is


def without_tail(lines: Sequence[str]) -> Sequence[str]:
    """Return an article's lines, none of which is blank, up to its last prose. An article without prose stays whole."""
    end = _closing_section(lines)
    while end and not _is_prose(lines, end - 1):
        end -= 1
    return lines[:end] or lines


def _closing_section(lines: Sequence[str]) -> int:
    """Return the first closing heading that little prose follows, or the end: "References" may also be a topic."""
    last_line_of = {line.strip().lower(): number for number, line in enumerate(lines) if len(line) < LONGEST_LABEL}
    for number in sorted(last_line_of[heading] for heading in CLOSING_HEADINGS if heading in last_line_of):
        characters_before = sum(map(len, lines[:number]))
        # The items of a list are indented.
        prose_after = sum(len(line) for line in lines[number:] if has_final_mark(line) and not line[0].isspace())
        if number and prose_after <= max(CITATIONS, characters_before // 4):
            return number
    return len(lines)


def _is_prose(lines: Sequence[str], number: int) -> bool:
    line = lines[number].strip()
    if len(line) > LONGEST_LABEL or ends_sentence(line):
        return True
    # The line may end in an abbreviation, like "He lives in the U.S." or the category "People from Washington, D.C.".
    return has_final_mark(line) and (number == 0 or ends_sentence(lines[number - 1]))
