# `make run` and `make test` need nothing but Python 3.11+, git and make: each sets up .venv first.
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
READY := $(VENV)/ready
OUT ?=

export OMP_NUM_THREADS ?= 1

.PHONY: setup run test test-all seeds-quick simulate check guard bench bench-full docs dist clean

setup: $(READY)

$(READY): pyproject.toml constraints.txt
	$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11) and "p2pftl needs Python 3.11 or newer, this is " + sys.version.split()[0])'
	test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --constraint constraints.txt --editable '.[compressed,dev]'
	touch $(READY)

run: $(READY)
	$(BIN)/p2pftl run scenarios/quickstart.yaml $(if $(OUT),--out $(OUT))

test: $(READY)
	@# With PYTHONDONTWRITEBYTECODE, as in many containers, each process of a test would compile it anew.
	$(BIN)/python -m compileall -q p2pftl
	$(BIN)/python -m pytest -n 2 --dist loadgroup

test-all: $(VENV)/docs-ready seeds-quick
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --constraint constraints.txt --editable '.[mlflow,wandb]'
	@# dp-accounting asks for an older attrs than ours, and works with ours
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --constraint constraints.txt --no-deps dp-accounting dm-tree
	$(BIN)/python -m pytest -m 'slow or not slow'

seeds-quick: $(READY)
	$(BIN)/python docs/figures.py

simulate: $(READY)
	$(BIN)/python -m tests.fault_simulator $(if $(SEED),--seed $(SEED)) $(if $(SEEDS),--seeds $(SEEDS)) $(if $(FIRST),--first $(FIRST))

check: $(READY)
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/python tests/project/check_source.py
	$(BIN)/mypy
	$(BIN)/lint-imports --no-cache

guard: $(READY)
	$(BIN)/python -m benchmarks.guard $(or $(BASE),HEAD)

bench: $(READY)
	$(BIN)/python -m benchmarks.suite --out $(or $(OUT),bench.json)

bench-full: $(READY)
	$(BIN)/python -m benchmarks.suite --full --out $(or $(OUT),bench-full.json)

$(VENV)/docs-ready: $(READY)
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --constraint constraints.txt --editable '.[docs]'
	touch $@

docs: $(VENV)/docs-ready
	$(BIN)/python -m mkdocs build --site-dir $(or $(OUT),site)

dist: $(READY)
	$(BIN)/python -m build --outdir $(or $(OUT),dist)

clean:
	rm -rf $(VENV) build dist site *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis
