"""Fine-tune DistilBERT, or another model of transformers, to classify the texts of a CSV file with a header.

python3 examples/finetune_classifier.py --csv examples/data/tickets.csv
heturun -w 2 python3 examples/finetune_classifier.py --csv examples/data/tickets.csv --placement 2x1
"""

import argparse
import csv
import io
import json
import os
import random
from collections import Counter
from pathlib import Path
from typing import Any

from transformers import AutoModelForSequenceClassification, AutoTokenizer

import heturun


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--csv", type=Path, required=True, help="CSV file, separated by commas, semicolons or tabs")
    parser.add_argument("--text-column", default="text")
    parser.add_argument("--label-column", default="label")
    parser.add_argument("--encoding", default="utf-8", help="file encoding, used if there is no byte-order mark")
    parser.add_argument("--pretrained", default="distilbert/distilbert-base-uncased", help="Hub model ID or directory")
    parser.add_argument("--length", type=int, default=256, help="truncate texts to this many tokens")
    parser.add_argument("--output", default="tuned-classifier")
    args, flags = parser.parse_known_args()  # the other flags are heturun's

    try:
        samples = read_samples(read_text(args.csv, args.encoding), args.text_column, args.label_column)
    except (OSError, LookupError, ValueError) as error:
        parser.exit(2, f"--csv {args.csv}: {error}\n")
    class_sizes = Counter(label for _, label in samples)
    classes = sorted(class_sizes)
    if os.environ.get("RANK", "0") == "0":
        listed = ", ".join(f"{label!r} ({class_sizes[label]})" for label in classes)
        print(f"{len(classes)} classes, with their numbers of rows: {listed}", flush=True)
    class_ids = {label: number for number, label in enumerate(classes)}

    tokenizer = AutoTokenizer.from_pretrained(args.pretrained)
    if tokenizer.pad_token is None:  # as for GPT-2 and Llama
        tokenizer.pad_token = tokenizer.eos_token
    rows = [
        {**tokenizer(text, truncation=True, max_length=args.length), "labels": class_ids[label]}
        for text, label in samples
    ]
    random.Random(0).shuffle(rows)  # seeded, so that all ranks hold out the same tenth
    held_out = max(1, len(rows) // 10)

    model = AutoModelForSequenceClassification.from_pretrained(
        args.pretrained,
        dtype="float32",
        id2label=dict(enumerate(classes)),
        label2id=class_ids,
        problem_type="single_label_classification",
        pad_token_id=tokenizer.pad_token_id,
        ignore_mismatched_sizes=True,  # replaces a head for another number of classes
    )
    result = heturun.fit(
        model,
        rows[held_out:],
        val=rows[:held_out],
        processing_class=tokenizer,
        compute_metrics=accuracy,
        epochs=3,
        learning_rate=5e-5,
        argv=flags,
    )
    result.export(args.output)


def accuracy(outputs: Any) -> dict[str, float]:
    logits = outputs.predictions
    if isinstance(logits, tuple):  # an encoder-decoder also returns its encoder's states
        logits = logits[0]
    return {"accuracy": (logits.argmax(-1) == outputs.label_ids).mean()}


def read_text(path: Path, encoding: str) -> str:
    content = path.read_bytes()
    detected = json.detect_encoding(content)
    if detected != "utf-8":  # a byte-order mark
        encoding = detected
    try:
        return content.decode(encoding)
    except UnicodeDecodeError:
        raise ValueError(f"not {encoding} text; save it as CSV UTF-8, or set --encoding, such as cp1252") from None


def read_samples(content: str, text_column: str, label_column: str) -> list[tuple[str, str]]:
    """Return the text and the label of each row. Raise `ValueError` for a row that would be misread."""
    header, *rows = read_table(content)
    names = [name.lower() for name in header]
    for flag, column in (("--text-column", text_column), ("--label-column", label_column)):
        if column.lower() not in names:
            raise ValueError(f"no column {column!r} in the header ({', '.join(header):.200}); choose one with {flag}")

    samples = []
    spellings: dict[str, str] = {}  # the first spelling of each class
    for number, cells in enumerate(rows, 2):
        if not any(cells):
            continue
        if any(cells[len(header) :]):
            raise ValueError(f"row {number} has more cells than the header; put its text in double quotes")
        row = dict(zip(names, cells, strict=False))
        for column in (text_column, label_column):
            if not row.get(column.lower()):
                raise ValueError(f"row {number} has no {column}; fill it in, or delete the row")
        label = row[label_column.lower()]
        first = spellings.setdefault(plain_label(label), label)
        if label != first:
            raise ValueError(
                f"row {number} has the label {label!r}, but an earlier row has {first!r}; use the same spelling, or "
                "give the two classes clearly different names"
            )
        samples.append((row[text_column.lower()], label))
    if len({label for _, label in samples}) < 2:
        raise ValueError(f"the column {label_column!r} has fewer than two classes; add rows of another class")
    return samples


def plain_label(label: str) -> str:
    """Return a label without what varies in typing: capitals, repeated spaces and a final full stop or comma."""
    return " ".join(label.casefold().rstrip(".,;").split())


def read_table(content: str) -> list[list[str]]:
    """Return the cells of all rows, without the spaces around them."""
    lines = io.StringIO(content.lstrip("\r\n"), newline=None).readlines()
    if lines and lines[0].startswith("sep="):  # a hint for Excel
        del lines[0]
    if not lines:
        raise ValueError("the file is empty; expected a header, and a row for each text")
    delimiter = max("\t;,", key=lines[0].count)
    csv.field_size_limit(max(csv.field_size_limit(), len(content)))
    table = []
    try:
        for cells in csv.reader(lines, delimiter=delimiter, skipinitialspace=True, strict=True):
            table.append([cell.strip() for cell in cells])
    except csv.Error as error:
        raise ValueError(f'row {len(table) + 1}: {error}; quote the whole text, and write a " in it as ""') from None
    return table


if __name__ == "__main__":
    main()
