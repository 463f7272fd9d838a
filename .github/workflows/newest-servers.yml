# Runs the usual commands in all three modes on the newest official images, which the other tests may not know yet.
name: newest servers
on:
  workflow_dispatch:
  schedule:
    - cron: "43 3 * * 2" # on Tuesdays
permissions:
  contents: read

jobs:
  newest:
    name: ${{ matrix.image }}
    runs-on: ubuntu-latest
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        image: ["valkey/valkey:latest", "redis:latest"]
    env:
      VALKEY_BOOTSTRAP_TESTS_IMAGE: ${{ matrix.image }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
      # tests.yml explains the container and its flags.
      - run: >-
          docker run --rm --init --privileged --cgroupns host --volume /var/lib/docker
          --env VALKEY_BOOTSTRAP_TESTS_IMAGE --env VALKEY_BOOTSTRAP_TESTS_REQUIRE=docker,servers
          --volume "$PWD:$PWD" --workdir "$PWD" --user root mambaorg/micromamba:2-debian12
          bash -c 'scripts/programs && scripts/engine && docker pull "$VALKEY_BOOTSTRAP_TESTS_IMAGE" &&
          exec scripts/test tests/integration/compatibility/test_servers.py -k image'
