"""Measures how long clusters take to form, with this project and with ``valkey-cli --cluster create``.

Run by scripts/bench. docs/reference/benchmarks.md describes the measurements.

- `witness` decides when a cluster is ready. `formation` is one measurement, and `series` repeats it. `cold` measures
  the whole command.
- `fixture`, `resets` and `imports` measure test suite overhead, `reshard` slot migration, and `encrypted` TLS.
- `churn` and `cancel` check that deleted clusters leak no resources.
- `comparison` runs a benchmark with two commits in turns. Each benchmark passes its figures to `turns.record`.
- `results` prints the table and writes the JSON file, and `picture` plots it.
"""
