# New seeds of the simulation each night. A failure prints its replay command; see "Regressions" in CONTRIBUTING.md.
name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  seeds:
    runs-on: ubuntu-latest
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        options:
          - --workload combined
          - --workload combined --restoring
          - --workload combined --transacting
          - --workload combined --tiering
          - --workload combined --tiering --restoring
          - --workload broker
          - --workload sinks
          - --workload speeds
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11" # a seed repeats only on the same version, and the gate has this one
      - run: make setup
      - name: Run seeds that no earlier night has run
        run: |
          first=$((1000000000 + GITHUB_RUN_NUMBER * 10000))
          .venv/bin/python -m tests.simulator ${{ matrix.options }} --first "$first" --seeds 2000
