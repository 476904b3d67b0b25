"""Finds three idioms that pack several facts into a line. `make check` runs it on the source.

python3 tests/idioms.py DIRECTORY_OR_FILE ...
"""

import ast
import sys
from collections.abc import Iterator
from pathlib import Path


def _is_packed_assignment(node: ast.AST) -> bool:
    """Return whether this is `a, b = x, y`, and no swap."""
    if not isinstance(node, ast.Assign) or not isinstance(node.value, ast.Tuple):
        return False
    target = node.targets[0]
    if not isinstance(target, ast.Tuple):
        return False
    return sorted(map(ast.unparse, target.elts)) != sorted(map(ast.unparse, node.value.elts))


def _is_conditional_loop(node: ast.AST) -> bool:
    """Return whether this is `for x in xs if condition else ()`."""
    if not isinstance(node, ast.For | ast.comprehension) or not isinstance(node.iter, ast.IfExp):
        return False
    return any(ast.unparse(branch) in ("()", "[]") for branch in (node.iter.body, node.iter.orelse))


def _is_negation(node: ast.AST) -> bool:
    return isinstance(node, ast.UnaryOp) and isinstance(node.op, ast.USub)


def _is_negated_division(node: ast.AST) -> bool:
    """Return whether this is `-(-a // b)`."""
    if not _is_negation(node) or not isinstance(node.operand, ast.BinOp):
        return False
    return isinstance(node.operand.op, ast.FloorDiv) and _is_negation(node.operand.left)


REMEDIES = {
    _is_packed_assignment: "write one assignment per line",
    _is_conditional_loop: "put the condition into an `if` around the loop",
    _is_negated_division: "round up with math.ceil",
}


def find_idioms(source: str) -> Iterator[tuple[int, str]]:
    """Yield the line and the remedy of each idiom in a module."""
    for node in ast.walk(ast.parse(source)):
        for is_idiom, remedy in REMEDIES.items():
            if is_idiom(node):
                located = node.iter if isinstance(node, ast.comprehension) else node
                yield located.lineno, remedy


def main() -> int:
    status = 0
    for root in map(Path, sys.argv[1:]):
        paths = sorted(root.rglob("*.py")) if root.is_dir() else [root]
        for path in paths:
            for line, remedy in sorted(find_idioms(path.read_text())):
                print(f"{path}:{line}: {remedy}")
                status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
