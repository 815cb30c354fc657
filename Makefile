# `make run` and `make test` need Python 3.14, git and make: each sets up .venv first.
# `make run` installs only the package; the developer tools come with `make test` or `make check`.
VENV := .venv
BIN := $(VENV)/bin
# Unless PYTHON is given, an existing environment keeps its Python. Otherwise python3.14 comes first,
# because python3 may be newer than Ray supports.
PYTHON ?= $(shell for name in $(BIN)/python python3.14; do $$name -c '' 2>/dev/null && echo $$name && exit; done; echo python3)
GOALS := $(or $(MAKECMDGOALS),setup)
CHECK_PYTHON := .ci/check_python.py --goals '$(GOALS)'
READY := $(VENV)/ready
DEV := $(VENV)/dev-ready
# uv installs faster than pip, and is used if it is present. `TORCH=default UV=` chooses pip.
UV ?= $(shell command -v uv)
# PyTorch's build: `auto` (without a GPU, the CPU build), `default`, or a backend of uv such as `cpu`.
TORCH ?= auto
INSTALL := @$(BIN)/python .ci/install.py --torch $(or $(TORCH),auto) --uv '$(UV)' -- --constraint constraints.txt
# With PYTHONDONTWRITEBYTECODE, as in many containers, each actor would compile the package anew.
COMPILE := $(BIN)/python -m compileall -q p2pftl
OUT ?=
TESTS ?=
PARALLEL := -n auto --maxprocesses 8 --dist loadgroup --no-loadscope-reorder --durations=30

export OMP_NUM_THREADS ?= 1

.PHONY: setup check-python run demo-hospital test test-all test-sweeps test-oldest test-newest test-live test-gpu simulate check guard bench bench-full docs dist clean

setup: $(DEV)

# Every target but `run` installs the extra `data`, which needs a compiler.
check-python:
	@$(PYTHON) $(CHECK_PYTHON) --venv $(VENV) $(if $(filter-out run clean check-python,$(GOALS)),--compiler)

$(READY): pyproject.toml constraints.txt | check-python
	test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	$(INSTALL) --editable .
	touch $@

$(DEV): $(READY)
	$(INSTALL) --editable '.[dev]'
	touch $@

run: $(READY)
	@$(COMPILE)
	$(BIN)/p2pftl run scenarios/quickstart.yaml $(if $(OUT),--out $(OUT))

$(VENV)/hospital-ready: $(READY)
	$(INSTALL) --editable '.[hospital]'
	touch $@

demo-hospital: $(VENV)/hospital-ready
	$(BIN)/python -m examples.hospital $(if $(OUT),--out $(OUT))

test: $(DEV)
	@$(COMPILE)
	$(BIN)/python -m pytest $(PARALLEL) $(TESTS)

$(VENV)/extras-ready: $(VENV)/docs-ready
	$(INSTALL) --editable '.[experiments,lidc]'
	touch $@

test-all: $(VENV)/extras-ready
	@$(COMPILE)
	$(BIN)/python -m pytest $(PARALLEL) -m 'not sweep and not live and not gpu' $(TESTS)

test-sweeps: $(VENV)/extras-ready
	@$(COMPILE)
	$(BIN)/python -m pytest $(PARALLEL) -m sweep $(TESTS)

# Each direct dependency at its lower bound, or at its newest version, in an environment of its own.
test-oldest: RESOLUTION := lowest-direct
# MONAI 1.6 needs TorchScript, which PyTorch 2.16 has removed, so only this environment tests it.
test-oldest: ALSO := 'monai>=1.5.1'
test-newest: RESOLUTION := highest
test-oldest test-newest: OTHER = $(VENV)-$(@:test-%=%)
# Ray starts too slowly without bytecode.
test-oldest test-newest: export PYTHONDONTWRITEBYTECODE :=
test-oldest test-newest:
	@$(PYTHON) $(CHECK_PYTHON) --compiler
	rm -rf $(OTHER)
	$(PYTHON) -m venv $(OTHER)
	$(OTHER)/bin/python -m pip install --quiet --constraint constraints.txt uv
	$(OTHER)/bin/uv pip install --quiet --python $(OTHER) --resolution $(RESOLUTION) \
		$(if $(filter-out auto default,$(TORCH)),--torch-backend $(TORCH)) --editable '.[dev,experiments]' $(ALSO)
	printf '%s\n' '.[hospital,models]' 'flwr>=1.42' | $(OTHER)/bin/uv pip compile --quiet --python $(OTHER) - >/dev/null
	$(OTHER)/bin/p2pftl run quickstart --out $(OTHER)/run
	$(OTHER)/bin/p2pftl export $(OTHER)/run --twin ct-01 --format torch --out $(OTHER)/export
	$(OTHER)/bin/python -m pytest -m 'not sweep and not live and not gpu' -W ignore::DeprecationWarning $(or $(TESTS),@tests/sample.txt)

test-live:
	@test "$$(id -u)" = 0 && (for tool in Orthanc dciodvfy storescu faketime ip nft tc tinyproxy; do command -v $$tool || exit; done) >/dev/null \
		&& test -e /usr/share/orthanc/plugins/libOrthancDicomWeb.so \
		|| { echo "make test-live needs root and the Debian packages dcmtk, dicom3tools, faketime, iproute2, nftables, orthanc, orthanc-dicomweb and tinyproxy-bin" >&2; exit 1; }
	@$(MAKE) --no-print-directory --silent $(DEV)
	@$(COMPILE)
	$(BIN)/python -m pytest -m live $(TESTS)

test-gpu: $(DEV)
	@$(COMPILE)
	$(BIN)/python -m pytest $(PARALLEL) -rs -m gpu $(or $(TESTS),tests/gpu)

simulate: $(DEV)
	$(BIN)/python -m tests.fault_simulator $(if $(SEED),--seed $(SEED)) $(if $(SEEDS),--seeds $(SEEDS)) $(if $(FIRST),--first $(FIRST))

check: $(DEV)
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/python tests/project/check_source.py
	$(BIN)/mypy
	$(BIN)/lint-imports --no-cache tests/project/import_contracts.toml

guard: $(DEV)
	$(BIN)/python -m benchmarks.guard $(or $(BASE),HEAD)

bench: $(DEV)
	$(BIN)/python -m benchmarks.suite --out $(or $(OUT),bench.json)

bench-full: $(DEV)
	$(BIN)/python -m benchmarks.suite --full --out $(or $(OUT),bench-full.json)

$(VENV)/docs-ready: $(DEV)
	$(INSTALL) --editable '.[docs]'
	touch $@

docs: $(VENV)/docs-ready
	$(BIN)/python -m mkdocs build --site-dir $(or $(OUT),site)

dist: $(DEV)
	$(BIN)/python -m build --outdir $(or $(OUT),dist)

clean:
	rm -rf $(VENV) $(VENV)-oldest $(VENV)-newest build dist site *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis
