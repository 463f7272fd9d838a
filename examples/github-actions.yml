# .github/workflows/tests.yml of a project whose tests use a Valkey cluster.
# Until the first release, replace OWNER with the account that has the repository of valkey-bootstrap.
name: tests
on: [push, pull_request]
permissions:
  contents: read

jobs:
  action: # for any language, and for several servers; later steps find the cluster by VALKEY_URL
    runs-on: ubuntu-latest
    strategy:
      matrix:
        version: ["8.1", "9.1", redis-8]
    steps:
      - uses: actions/checkout@v6
      - uses: OWNER/valkey-bootstrap@main
        with:
          version: ${{ matrix.version }}
      - run: npm ci && npm test

  one-command: # a cluster for one command, which finds it by VALKEY_URL; it is deleted afterwards
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13"
      - run: pip install pytest git+https://github.com/OWNER/valkey-bootstrap
      - run: valkey-bootstrap run --nodes 6 --replicas 1 -- pytest

  several-steps: # one cluster for all steps; it disappears together with the runner's machine
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13"
      - run: pip install pytest git+https://github.com/OWNER/valkey-bootstrap
      - run: valkey-bootstrap --nodes 6 --replicas 1 --name ci --base-port auto --output env >> "$GITHUB_ENV"
      - run: pytest
      - if: failure()
        run: valkey-bootstrap doctor ci
