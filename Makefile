# What people type. `make` alone lists the targets.
PYTHON ?= python3
ARGS ?=
DATA ?=

PY := .venv/bin/python
# One stamp for each install: a second `make test` installs nothing unless pyproject.toml changed. The checksum of the
# path is in its name because the install points at this folder: a moved or copied checkout must install again.
SUM := $(shell pwd | cksum | cut -d' ' -f1)
STAMP := .venv/installed-$(SUM)
TOOLS := .venv/tools-$(SUM)
NATIVE := build/native/installed$(if $(wildcard /usr/include/rdma/fi_rma.h),-with-rdma)
OLDEST := .venv/oldest/installed-$(SUM)
# They use each of the packages that the library needs; the last is a whole run.
BOUNDED := $(addprefix tests/unit/,config/test_config.py transport/test_key.py test_plugins.py transport/test_zmq.py \
  checkpoint/test_store.py checkpoint/test_manifest.py \
  launch/test_real_run.py::test_the_saved_values_are_the_trained_ones_and_the_evaluator_sees_them)
# worksteal, not loadfile: loadfile runs a test that killed its worker again and again (pytest-xdist#1371), so one hang
# would cost minutes; worksteal fails it once and runs all the others.
# One more than there are cores: many tests wait for processes to start or to end.
PYTEST := $(PY) -m pytest -n $(shell echo $$(($$(nproc) + 1))) --dist worksteal
TYPED := $(foreach d,ps docs examples benchmarks experiments,$(if $(wildcard $(d)/*.py),$(d)))

.DEFAULT_GOAL := help
.PHONY: help test test-rdma oldest soak bench demo native lint style types format clean

help:  ## this list
	@grep -hE '^[a-z-]+:.*##' $(firstword $(MAKEFILE_LIST)) | sed -E 's/^([a-z-]+):[^#]*## */  make \1\t/' | expand -t 16

# Tests start hundreds of processes, several at a time on each core: each would compile the package anew where the user
# keeps Python from caching that, and libraries of numerics would start a thread per core in each.
test oldest soak: export PYTHONDONTWRITEBYTECODE :=
test oldest soak: export OMP_NUM_THREADS := 1

test: $(NATIVE) $(TOOLS)  ## the whole test suite; ARGS="-k ssp" for a part
	$(PYTEST) $(ARGS)

oldest: $(NATIVE) $(OLDEST)  ## a part of the suite with the oldest packages that pyproject.toml allows
	.venv/oldest/bin/python -m pytest -q $(BOUNDED) $(ARGS)

# FI_UNIVERSE_SIZE: verbs in software has no room for the peers that libfabric reckons with.
test-rdma: export PS_FABRIC ?= verbs;ofi_rxm
test-rdma: export FI_UNIVERSE_SIZE ?= 16
test-rdma: $(NATIVE) $(TOOLS)  ## the tests of RDMA over this machine's card; without one they run in `make test`
	$(PY) -m pytest -q tests/integration/transport/test_fabric.py tests/conformance/test_transports.py \
	  tests/integration/processes/test_models.py -k fabric $(ARGS)

soak: $(NATIVE) $(TOOLS)  ## the whole suite, the long tests too, with many more random examples
	PS_SOAK=1 $(PYTEST) -m "" -o faulthandler_timeout=1800 $(ARGS)

bench: $(NATIVE) $(TOOLS)  ## all benchmarks in full size; ARGS="--only raw --json out.json"
	$(PY) -m benchmarks $(ARGS)

demo: $(NATIVE)  ## the demo; DATA=folder of the data sets, ARGS=its flags
	$(PY) examples/demo.py $(if $(DATA),--data "$(DATA)") $(ARGS)

native: $(NATIVE)  ## the native kernels, in place; without a compiler the NumPy twins do, only slower

lint: style types  ## style and types; -k shows both where the first fails

style: $(TOOLS)
	$(PY) -m ruff check .
	$(PY) -m ruff format --check .

types: $(TOOLS)
	$(PY) -m mypy $(TYPED)

format: $(TOOLS)  ## repairs what `make lint` finds and a tool can repair
	$(PY) -m ruff check --fix .
	$(PY) -m ruff format .

clean:  ## removes the virtual environment, caches and build output
	rm -rf .venv build dist ps/kernels/_native*.so ps/transport/_fabric*.so .pytest_cache .mypy_cache .ruff_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

$(STAMP): pyproject.toml
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' \
	  || { echo "make: expected Python >= 3.11, got $$($(PYTHON) -V 2>&1); set it: make PYTHON=python3.12 ..." >&2; exit 1; }
	@$(PYTHON) -c 'import ensurepip, venv' 2>/dev/null || { \
	  if [ "$$(id -u)" = 0 ] && command -v apt-get >/dev/null; then \
	    apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq python3-venv >/dev/null; \
	  else echo "make: $(PYTHON) has no venv module: sudo apt-get install python3-venv" >&2; exit 1; fi; }
	@echo "installing into .venv (under a minute) ..."
	@$(PYTHON) -m venv .venv
	@$(PY) -m pip install -qq --no-input --disable-pip-version-check -e '.[demo,native]'
	@rm -f .venv/installed-* && touch $@

$(TOOLS): $(STAMP)
	@echo "installing what the tests and linters need: PyTorch, JAX and others, 2 GB (a few minutes) ..."
	@$(PY) -m pip install -qq --no-input --disable-pip-version-check -e '.[dev]'
	@rm -f .venv/tools-* && touch $@

# Wheels only: with a newer Python the oldest are those that were built for it.
# The certificates of this machine, which pip trusts, too.
$(OLDEST): export UV_NATIVE_TLS := 1
$(OLDEST): $(TOOLS)
	@echo "installing the oldest packages that pyproject.toml allows (seconds) ..."
	@$(PY) -m pip install -qq --no-input --disable-pip-version-check 'uv>=0.5'
	@$(PY) -m uv venv -q --clear --python $(PY) .venv/oldest
	@$(PY) -m uv pip install -q --python .venv/oldest --resolution lowest-direct --only-binary :all: -r pyproject.toml
	@$(PY) -m uv pip install -q --python .venv/oldest 'pytest>=9' 'hypothesis>=6.100' 'safetensors>=0.5'
	@touch $@

# Where nothing can be compiled the targets go on all the same: the twins give the same bytes.
$(NATIVE): $(STAMP) CMakeLists.txt $(wildcard native/*)
	@if [ "$$(id -u)" = 0 ] && ! command -v c++ >/dev/null && command -v apt-get >/dev/null; then \
	  apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq g++ python3-dev >/dev/null || true; fi
	@if [ "$$(id -u)" = 0 ] && ! test -e /usr/include/rdma/fi_rma.h && command -v apt-get >/dev/null; then \
	  apt="apt-get -qq -o Acquire::http::Timeout=20 -o Acquire::Retries=0"; \
	  { $$apt update && DEBIAN_FRONTEND=noninteractive $$apt install -y libfabric-dev; } >/dev/null 2>&1 || true; fi
	@echo "building the native kernels ..."
	@mkdir -p build/native
	@{ $(PY) -m cmake -S . -B build/native -DPython_EXECUTABLE="$$(pwd)/$(PY)" -DCMAKE_INSTALL_PREFIX="$$(pwd)" && \
	  $(PY) -m cmake --build build/native -j 2 && $(PY) -m cmake --install build/native; } >build/native/log 2>&1 \
	  || echo "make: the native kernels were not built (build/native/log); the NumPy twins do their work" >&2
	@touch $@
