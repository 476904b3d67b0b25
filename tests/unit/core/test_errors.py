"""The fields of `UserError`."""

import pickle

import pytest

from pipeline.errors import DamagedSample, UserError, problem_of


@pytest.mark.parametrize(
    ("error", "text", "problem", "remedy", "options"),
    [
        (UserError("no file"), "no file", "no file", "", ()),
        (UserError("no file; make it; or not"), "no file; make it; or not", "no file", "make it; or not", ()),
        (UserError("--data a; b", remedy="fix", options=["data"]), "--data a; b; fix", "--data a; b", "fix", ("data",)),
        (DamagedSample("a.jpg", "cut", "mend"), "a.jpg: cut; mend or delete it", "a.jpg: cut", "mend or delete it", ()),
        (UserError(), "", "", "", ()),
    ],
)
def test_an_error_has_its_fields_also_in_another_process(error, text, problem, remedy, options):
    for copy in (pickle.loads(pickle.dumps(error)), error):
        assert (str(copy), copy.problem, copy.remedy, copy.options) == (text, problem, remedy, options)


def test_only_a_user_error_has_a_remedy_to_leave_out():
    assert problem_of(UserError("a; b")) == "a"
    assert problem_of(OSError("a; b")) == "a; b"
