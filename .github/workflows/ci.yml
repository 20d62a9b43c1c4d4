# Runs the parts of `.ci/run` as parallel jobs. See docs/contributing.md.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:  # by release.yml, for a tag

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        part: [visitor skipped, lint, slow, simulation, e2e]
    container:
      # The tests install Debian's mail servers as peers, and make namespaces and small file systems.
      image: python:3.15-bookworm
      options: --privileged --init
    steps:
      - name: Install git
        run: |
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends ca-certificates git procps
          git config --system --add safe.directory '*'
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0  # the tests run earlier releases beside this commit
          persist-credentials: false
      - name: Install micromamba, which provides Helm and the Python of the bare system
        uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: .ci/run ${{ matrix.part }} ${{ github.ref_type == 'tag' && matrix.part == 'visitor skipped' && '--release' || '' }}
