"""The search for packed idioms that `make check` runs."""

import pytest

from tests.idioms import find_idioms


@pytest.mark.parametrize(
    "code", ["a, b = 1, 2", "for x in xs if c else (): pass", "[x for x in ([] if c else xs)]", "n = -(-a // b)"]
)
def test_a_packed_idiom_is_found_on_its_line(code):
    assert [line for line, _ in find_idioms(f"pass\n{code}")] == [2]


@pytest.mark.parametrize(
    "code", ["a, b = b, a", "x[i], x[j] = x[j], x[i]", "a, b = f()", "for x in xs if c else ys: pass", "-(a[-1] // b)"]
)
def test_swaps_and_plain_code_pass(code):
    assert not list(find_idioms(code))
