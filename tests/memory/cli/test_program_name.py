"""Commands that are printed for copying call the program as VALKEY_BOOTSTRAP_PROGRAM says."""

from __future__ import annotations

import json


def test_the_json_of_the_doctor_names_the_program(command, monkeypatch):
    command.ok("create", "shop", "--nodes", 3)
    command.ok("stop", "shop")
    monkeypatch.setenv("VALKEY_BOOTSTRAP_PROGRAM", "scripts/run")
    finding = json.loads(command("doctor", "shop", "-o", "json").stdout)["findings"][0]
    assert "`scripts/run start shop" in finding["repair"]
