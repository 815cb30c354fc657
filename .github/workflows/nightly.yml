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
        include:
          - {target: test-all, python: "3.11"}
          - {target: test-nightly, python: "3.11"}
          - {target: test-oldest, python: "3.11"}
          - {target: test-newest, python: "3.14"}  # the newest Python that Ray supports
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
      - run: make ${{ matrix.target }}
