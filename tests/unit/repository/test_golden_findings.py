"""The placeholders in the doctor's golden file do not depend on the ports and addresses that a run happened to get."""

from __future__ import annotations

import pytest

from tests.support.golden_findings import normalize_output


@pytest.mark.parametrize("first", [7400, 6378, 6380, 16378, 16380])
def test_a_real_port_may_equal_a_placeholder(first):
    ports = list(range(first, first + 6))
    printed = f"127.0.0.1:{ports[4]}@{ports[4] + 10000} and 127.0.0.1:{ports[0]}"
    assert normalize_output(printed, {}, ports) == "127.0.0.1:6383@16383 and 127.0.0.1:6379"


def test_a_name_may_contain_another_name_or_equal_a_placeholder():
    names = {"10.0.0.1": "10.0.0.2", "10.0.0.2": "second", "10.0.0.12": "third"}
    assert normalize_output("10.0.0.1 10.0.0.2 10.0.0.12", names, []) == "10.0.0.2 second third"
