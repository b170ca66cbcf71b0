# The gate, as docs/testing.md describes it.
name: gate

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: gate-${{ github.event.pull_request.number || github.sha }}
  cancel-in-progress: true

jobs:
  gate:
    runs-on: ubuntu-latest
    timeout-minutes: 100 # .ci/run stops itself after 85, and then says what did not finish
    container:
      image: debian:12
      # The whole-path test needs namespaces, and FUSE and loop devices.
      options: --privileged --init --volume /dev:/dev
    steps:
      - name: Install what the checkout and .ci/run need to start
        run: |
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends ca-certificates git python3
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # tests run the code of earlier releases
          ref: ${{ github.event.pull_request.head.sha }} # the seeds derive from the commit, so test one that can be checked out
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
          generate-run-shell: false
      - run: .ci/run
