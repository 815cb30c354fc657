# This workflow is untested until a host runs it.
name: CI
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
env:
  TORCH: cpu  # the CUDA libraries would take 4 GB
jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: make run
      - run: .ci/run
      - run: make docs
