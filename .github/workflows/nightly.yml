name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      suites: ${{ steps.list.outputs.suites }}
    steps:
      - uses: actions/checkout@v5
      - id: list
        run: echo "suites=$(.ci/run --list | jq -cRn '[inputs | split(" ")[0]]')" >>"$GITHUB_OUTPUT"

  suite:
    needs: list
    strategy:
      fail-fast: false
      matrix:
        suite: ${{ fromJSON(needs.list.outputs.suites) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: 25
      # This build has CPython's own tests.
      - id: cpython
        uses: actions/setup-python@v6
        with:
          python-version: "3.13"
          update-environment: false
      - uses: actions/setup-python@v6
      - uses: mamba-org/setup-micromamba@v2
      # The fault tests and the package tests need root for namespaces and mounts.
      # An effort above 10 adds new seeds to the fixed ones.
      - run: sudo -E env "PATH=$PATH" "HOME=$HOME" D3B_EFFORT=12 .ci/run ${{ matrix.suite }}
        env:
          D3B_CPYTHON: ${{ steps.cpython.outputs.python-path }}

  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          command: check advisories
