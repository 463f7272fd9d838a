name: tests
on:
  push:
    branches: ["**"] # a tag is tested by release.yml
  pull_request:
  workflow_call:
  schedule:
    - cron: "17 3 * * 1" # on Mondays
permissions:
  contents: read

jobs:
  tests:
    name: ${{ matrix.part }}
    runs-on: ubuntu-latest
    timeout-minutes: ${{ matrix.part == 'all' && 300 || 30 }}
    strategy:
      fail-fast: false
      matrix:
        # The parts of scripts/test.
        part: ${{ fromJSON(github.event_name == 'schedule' && '["all"]' || '["memory", "processes", "containers"]') }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
      # The tests need root, micromamba, and packages that only Debian has. They start a Docker Engine in the container,
      # which needs the other flags. Even `memory` needs scripts/programs here: it installs Python, which the image lacks.
      # The sysctls make its network like that of a new machine: it has ::1, and the engine enables forwarding itself.
      # Only then does the engine set the FORWARD policy to DROP. --init reaps the servers that tests kill.
      - run: >-
          docker run --rm --init --privileged --cgroupns host --volume /var/lib/docker
          --sysctl net.ipv6.conf.lo.disable_ipv6=0 --sysctl net.ipv4.ip_forward=0
          --volume "$PWD:$PWD" --workdir "$PWD" --user root mambaorg/micromamba:2-debian12
          bash -c 'scripts/programs; exec .ci/run ${{ matrix.part }}'

  # Plain scripts/test with the newest Python in pyproject.toml. The weekly run repeats it with the newest versions of
  # all dependencies, which users get.
  newest-python:
    name: newest Python, ${{ matrix.dependencies }} dependencies
    runs-on: ubuntu-latest
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        dependencies: ${{ fromJSON(github.event_name == 'schedule' && '["locked", "newest"]' || '["locked"]') }}
    env:
      NEWEST_PYTHON: "3.15"
      DEPENDENCIES: ${{ matrix.dependencies }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
      - run: >-
          docker run --rm --init --privileged --cgroupns host --volume /var/lib/docker
          --sysctl net.ipv6.conf.lo.disable_ipv6=0 --sysctl net.ipv4.ip_forward=0
          --env NEWEST_PYTHON --env DEPENDENCIES
          --volume "$PWD:$PWD" --workdir "$PWD" --user root mambaorg/micromamba:2-debian12
          bash -ec 'micromamba create --yes --prefix /opt/python --channel conda-forge "python=$NEWEST_PYTHON";
          ln -s /opt/python/bin/python3 /usr/local/bin/;
          if [[ $DEPENDENCIES == newest ]]; then scripts/lock --upgrade; fi;
          scripts/programs || true; exec .ci/run default'

  action:
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
      - id: cluster
        uses: ./
        with:
          version: "9.1"
          nodes: 6
          replicas: 1
          password: only for this job
          data: examples/node_shop/seed.txt
      - run: valkey-bootstrap call --cluster "$NODES" GET stock:tea | grep -w 10
        env:
          NODES: ${{ steps.cluster.outputs.nodes }}
