# Development tasks. Run `make` to list the targets.
PYTHON ?= python3
ARGS ?=
DATA ?=
# The pins are tested on Python 3.11. Newer Pythons, and `make CONSTRAINTS=`, install the latest versions instead.
CONSTRAINTS ?= $$($(PY) -V | grep -q ' 3\.11\.' && echo --constraint constraints.txt)

PY := .venv/bin/python
INSTALL := $(PY) -m pip install -qq --no-input --disable-pip-version-check $(CONSTRAINTS)
# Stamp files skip installs whose inputs are unchanged. Their names include a checksum of the checkout's path, because
# an editable install must be repeated after the checkout is moved or copied.
SUM := $(shell pwd | cksum | cut -d' ' -f1)
STAMP := .venv/installed-$(SUM)
TOOLS := .venv/tools-$(SUM)
DOCS := .venv/docs-$(SUM)
NATIVE := build/native/installed$(if $(wildcard /usr/include/rdma/fi_rma.h),-with-rdma)
WEED := build/seaweedfs/bin/weed
BACKENDS := .venv/backends/installed-$(SUM)
JAVA := build/java/bin/java
OLDEST := .venv/oldest/installed-$(SUM)
# Tests for `make oldest`. They exercise the runtime dependencies, and the last one is an end-to-end run.
OLDEST_TESTS := $(addprefix tests/unit/,config/test_config.py transport/test_key.py test_plugins.py \
  checkpoint/test_store.py checkpoint/test_manifest.py) tests/integration/transport/test_zmq.py \
  tests/integration/launch/test_real_run.py::test_save_and_evaluator_get_final_parameters
# Use worksteal because loadfile keeps retrying a test that crashes its worker (pytest-xdist#1371).
# Run one more worker than there are cores, because many tests wait for subprocesses.
PYTEST := $(PY) -m pytest -n $(shell echo $$(($$(nproc) + 1))) --dist worksteal
TYPED := $(foreach d,ps docs examples benchmarks experiments,$(if $(wildcard $(d)/*.py),$(d)))

.DEFAULT_GOAL := help
.PHONY: help test test-fast test-rdma oldest soak acceptance test-backends data bench demo docs native lint style types format constraints clean

help:  ## list the targets
	@grep -hE '^[a-z-]+:.*##' $(firstword $(MAKEFILE_LIST)) | sed -E 's/^([a-z-]+):[^#]*## */  make \1\t/' | expand -t 20

# Tests start hundreds of processes. Cache bytecode so that they do not each recompile the package, and keep numerical
# libraries from starting one thread per core in each of them.
test test-fast oldest soak acceptance test-backends: export PYTHONDONTWRITEBYTECODE :=
test test-fast oldest soak acceptance test-backends: export OMP_NUM_THREADS := 1

test: $(NATIVE) $(TOOLS)  ## run the test suite; select tests with ARGS="-k ssp"
	$(PYTEST) --durations=25 $(ARGS)

test-fast: $(NATIVE) $(TOOLS)  ## run the unit, protocol and backward compatibility tests
	$(PYTEST) tests/unit tests/scenarios tests/sim/schedules/test_calls.py tests/released $(ARGS)

oldest: $(NATIVE) $(OLDEST)  ## run a subset of the tests with the oldest supported dependencies
	.venv/oldest/bin/python -m pytest -q $(OLDEST_TESTS) $(ARGS)

# Software verbs devices cannot allocate queues for libfabric's default number of peers (FI_UNIVERSE_SIZE).
test-rdma: export PS_FABRIC ?= verbs;ofi_rxm
test-rdma: export FI_UNIVERSE_SIZE ?= 16
test-rdma: $(NATIVE) $(TOOLS)  ## run the RDMA tests on a real device (`make test` runs them without one)
	$(PY) -m pytest -q tests/integration/transport/test_fabric.py tests/conformance/test_transports.py \
	  tests/integration/processes/test_models.py -k fabric $(ARGS)

soak: $(NATIVE) $(TOOLS) $(WEED)  ## run the test suite and the long tests, with many more random examples
	PS_SOAK=1 $(PYTEST) -m "not acceptance" -o faulthandler_timeout=1800 $(ARGS)

acceptance: $(NATIVE) $(TOOLS) $(WEED)  ## compare interrupted jobs with undisturbed ones; downloads two pretrained models
	$(PYTEST) tests/acceptance -m "" -o faulthandler_timeout=1800 $(ARGS)
	$(if $(ARGS),,$(MAKE) test-backends)

# One test at a time, because each process would start its own clusters.
test-backends: $(NATIVE) $(BACKENDS) $(if $(shell command -v java),,$(JAVA))  ## run the Ray, Spark and framework tests, as `make acceptance` does last
	PATH="$$PATH:$$(pwd)/$(dir $(JAVA))" .venv/backends/bin/python -m pytest tests/integration/engines tests/spark tests/frameworks \
	  tests/pytorch/test_psctl_torchrun.py -m acceptance -o faulthandler_timeout=600 $(ARGS)

data:  ## download the public datasets into DATA, $PS_DATA or ./data; ARGS="mnist a9a" selects some
	$(PYTHON) benchmarks/download_data.py $(if $(DATA),--data "$(DATA)") $(ARGS)

bench: $(NATIVE) $(TOOLS)  ## run the full-size benchmarks; for example ARGS="--only raw --json out.json"
	$(PY) -m benchmarks $(ARGS)

demo: $(NATIVE)  ## run the demo; DATA sets the dataset folder and ARGS passes flags
	$(PY) examples/demo.py $(if $(DATA),--data "$(DATA)") $(ARGS)

docs: $(DOCS)  ## build the manual into build/site; fails on warnings and broken links
	$(PY) -m mkdocs build $(ARGS)

native: $(NATIVE)  ## build the native kernels in place (optional: NumPy is the slower fallback)

lint: style types  ## check style and types; add -k to run both even if one fails

style: $(TOOLS)
	$(PY) -m ruff check .
	$(PY) -m ruff format --check .

types: $(TOOLS)
	$(PY) -m mypy $(TYPED)

format: $(TOOLS)  ## format the code and apply automatic lint fixes
	$(PY) -m ruff check --fix .
	$(PY) -m ruff format .

# Local version labels such as +cpu are dropped because they are specific to one package index.
constraints:  ## pin the versions that are installed in .venv
	pins=$$($(PY) -m pip list --format freeze --exclude pip --exclude paramserver) && sed -i '/==/d' constraints.txt && \
	  echo "$$pins" | sed 's/+.*//' | tr 'A-Z_' 'a-z-' >>constraints.txt

clean:  ## remove the virtual environment, caches and build output
	rm -rf .venv build dist ps/kernels/_native*.so ps/transport/_fabric*.so .pytest_cache .mypy_cache .ruff_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

$(STAMP): pyproject.toml constraints.txt
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' \
	  || { echo "make: Python 3.11 or newer is required, found $$($(PYTHON) -V 2>&1). Try PYTHON=python3.12." >&2; exit 1; }
	@$(PYTHON) -c 'import ensurepip, venv' 2>/dev/null || { \
	  if [ "$$(id -u)" = 0 ] && command -v apt-get >/dev/null; then \
	    apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq python3-venv >/dev/null; \
	  else echo "make: $(PYTHON) has no venv module. Run: sudo apt-get install python3-venv" >&2; exit 1; fi; }
	@echo "Installing into .venv (under a minute) ..."
	@$(PYTHON) -m venv .venv
	@$(INSTALL) -e '.[demo,native]'
	@rm -f .venv/installed-* && touch $@

$(TOOLS): $(STAMP)
	@echo "Installing test and lint dependencies, including PyTorch and JAX (2 GB, a few minutes) ..."
	@$(INSTALL) -e '.[dev]'
	@rm -f .venv/tools-* && touch $@

$(DOCS): $(STAMP)
	@echo "Installing the documentation tools ..."
	@$(INSTALL) -e '.[docs]'
	@rm -f .venv/docs-* && touch $@

# Install wheels only, so that a newer Python gets the oldest versions built for it.
# UV_NATIVE_TLS makes uv trust the system's certificates, as pip does.
$(OLDEST): export UV_NATIVE_TLS := 1
$(OLDEST): $(TOOLS)
	@echo "Installing the oldest supported dependencies ..."
	@$(INSTALL) 'uv>=0.5'
	@$(PY) -m uv venv -q --clear --python $(PY) .venv/oldest
	@$(PY) -m uv pip install -q --python .venv/oldest --resolution lowest-direct --only-binary :all: -r pyproject.toml
	@$(PY) -m uv pip install -q --python .venv/oldest 'pytest>=9' 'hypothesis>=6.100' 'safetensors>=0.5'
	@touch $@

# Ray, Spark and the frameworks get an environment on top of .venv, so that they cannot slow down or change the other targets.
SITE := -c 'import site; print(site.getsitepackages()[0])'
$(BACKENDS): $(TOOLS)
	@echo "Installing Ray, Spark and training frameworks into .venv/backends (1 GB) ..."
	@$(PY) -m venv --clear --without-pip .venv/backends
	@echo "import site; site.addsitedir('$$($(PY) $(SITE))')" >"$$(.venv/backends/bin/python $(SITE))/base.pth"
	@$(subst $(PY),.venv/backends/bin/python,$(INSTALL)) -e '.[ray,spark,frameworks]'
	@touch $@

$(JAVA):
	@conda=$$(command -v micromamba || command -v mamba || command -v conda) \
	  || { echo "make: Spark needs Java 17 or newer. Run: sudo apt-get install default-jre-headless" >&2; exit 1; }; \
	echo "Installing Java into build/java ..." && \
	"$$conda" create -y -q -p "$$(pwd)/build/java" --override-channels -c conda-forge openjdk=17

# SeaweedFS is the S3-compatible server of the storage tests. Without it, they are skipped.
$(WEED):
	@if conda=$$(command -v micromamba || command -v mamba || command -v conda); then \
	  echo "Installing SeaweedFS into build/seaweedfs ..." && \
	  "$$conda" create -y -q -p "$$(pwd)/build/seaweedfs" --override-channels -c conda-forge seaweedfs; \
	else echo "make: Cannot install SeaweedFS without micromamba, mamba or conda. Put its weed on PATH." >&2; fi

# A failed build is not fatal, because the NumPy kernels give bitwise identical results.
$(NATIVE): $(STAMP) CMakeLists.txt $(wildcard native/*)
	@if [ "$$(id -u)" = 0 ] && ! command -v c++ >/dev/null && command -v apt-get >/dev/null; then \
	  apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq g++ python3-dev >/dev/null || true; fi
	@if [ "$$(id -u)" = 0 ] && ! test -e /usr/include/rdma/fi_rma.h && command -v apt-get >/dev/null; then \
	  apt="apt-get -qq -o Acquire::http::Timeout=20 -o Acquire::Retries=0"; \
	  { $$apt update && DEBIAN_FRONTEND=noninteractive $$apt install -y libfabric-dev; } >/dev/null 2>&1 || true; fi
	@echo "Building the native kernels ..."
	@mkdir -p build/native
	@{ $(PY) -m cmake -S . -B build/native -DPython_EXECUTABLE="$$(pwd)/$(PY)" -DCMAKE_INSTALL_PREFIX="$$(pwd)" && \
	  $(PY) -m cmake --build build/native -j 2 && $(PY) -m cmake --install build/native; } >build/native/log 2>&1 \
	  || echo "make: Could not build the native kernels (see build/native/log). Using the NumPy kernels." >&2
	@touch $@
