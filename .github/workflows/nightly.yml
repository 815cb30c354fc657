# This workflow is untested until a host runs it.
name: Nightly
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
env:
  TORCH: cpu  # the CUDA libraries would take 4 GB
jobs:
  test:
    runs-on: ubuntu-latest
    strategy:
      fail-fast: false
      matrix:
        target: [test-all, test-sweeps, test-oldest, test-newest]
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: make ${{ matrix.target }}
  search:  # for rare faults, with many more random cases than the tests have
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: make simulate SEEDS=8000  # of every family
      - run: .venv/bin/python -m tests.fuzzing
