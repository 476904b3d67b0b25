"""The subnet that the launcher shares with a job's other hosts."""

import pytest

from heturun.launch.hosts import common_subnet


@pytest.mark.parametrize(
    ("others", "expected"), [(["127.0.0.2", "127.1.0.1"], "127.0.0.0/8"), (["127.0.0.2", "::1"], None)]
)
def test_the_subnet_must_contain_all_other_hosts(others, expected):
    assert common_subnet("127.0.0.1", others) == expected
