# Every target sets up what it needs: the first call makes .venv and installs the project with pinned versions.
PYTHON ?= python3
BIN := .venv/bin
# Files run in the order that tests/conftest.py gives them. xdist would put those with few tests last, the slow ones.
PARALLEL := --numprocesses auto --dist loadfile --no-loadscope-reorder
# With SHARES=3, test-clusters and test-windows run a third of their cases. The commit chooses which.
SHARE = $(if $(SHARES),--share-of=$(shell git rev-parse HEAD) --shares=$(SHARES))

# Tests start hundreds of processes, and each would compile all of torch's modules anew where this is set.
export PYTHONDONTWRITEBYTECODE :=

.PHONY: install demo papers test test-system test-matrix test-all test-clusters test-windows test-gpu lint check bench performance docs dist clean

install: .venv/installed

$(BIN)/python:
	$(PYTHON) -m venv .venv

.venv/installed: pyproject.toml constraints.txt | $(BIN)/python
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --constraint constraints.txt --editable '.[dev]'
	touch $@ .venv/demo .venv/test

# `make demo` and `make test` install only the extra of their name, and compile only the modules that they import.
.venv/demo .venv/test: .venv/%: pyproject.toml constraints.txt | $(BIN)/python
	@echo "Installing PyTorch and the packages for make $* into .venv ..."
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile --constraint constraints.txt --editable '.[$*]'
	touch $@

demo: .venv/demo
	rm -rf runs/demo
	$(BIN)/python examples/demo.py --out runs/demo

# Trains the methods of the five papers and their rivals, and draws their learning curves. It downloads no data.
papers: .venv/demo
	rm -rf runs/five-papers
	$(BIN)/offbeat reproduce papers --out runs/five-papers

# The core, the laws of the methods, the simulator, the protocol, and the main job on real processes.
test: .venv/test
	$(BIN)/python -m pytest $(PARALLEL) -m "quick and not further and not matrix"

# All other tests and cases. The two targets together check every fact once.
# With SHARES=6, only a sixth of the stable areas run, which tests/support/cases.py lists.
test-system: install
	$(BIN)/python -m pytest $(PARALLEL) $(SHARE) $(if $(SHARES),--share-only-stable) -m "(further or not quick) and not matrix"

# The matrix has every method over every transport, and each port under each method. The commit chooses a share of it.
test-matrix: install
	$(BIN)/python -m pytest $(PARALLEL) -m matrix --share-of=$(shell git rev-parse HEAD) --shares=$(or $(SHARES),16)

# All tests with the whole matrix. Then both Trainers and the dependencies at the lowest versions that pyproject.toml allows.
OLDEST := transformers==5.6.0 huggingface_hub==1.33.0 tokenizers==0.22.2 accelerate==1.10.0 lightning==2.5.0.post0 pytorch-lightning==2.5.0.post0
test-all: install
	$(BIN)/python -m pytest $(PARALLEL) --hypothesis-profile fresh
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-deps --upgrade --target build/oldest $(OLDEST)
	PYTHONPATH=build/oldest $(BIN)/python -m pytest $(PARALLEL) -W ignore::DeprecationWarning \
		tests/integrations/test_huggingface.py tests/integrations/test_lightning.py tests/integrations/test_accelerate.py
	$(BIN)/python tests/project/lowest.py $(PARALLEL)

# Runs on SLURM, Ray, MPI, torchrun and Kubernetes' manifests, as far as they are installed: see docs/clusters.md. Needs root.
.venv/clusters: .venv/installed
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --constraint constraints.txt --editable '.[clusters]'
	touch $@

test-clusters: .venv/clusters
	$(BIN)/python -m pytest $(PARALLEL) $(SHARE) tests/system/clusters

# On Windows, under Wine: the tests of what depends on the system, real runs, and "Two PCs" with Linux, both ways round.
# See tests/system/wine/install.sh for what it needs.
build/wine/installed: pyproject.toml constraints.txt tests/system/wine/install.sh | .venv/installed
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --constraint constraints.txt uv
	PATH="$(abspath $(BIN)):$$PATH" tests/system/wine/install.sh build/wine
	touch $@

test-windows: install build/wine/installed
	build/wine/python -m pytest $(PARALLEL) $(SHARE) -m "portable and not matrix" </dev/null
	$(BIN)/python -m pytest $(SHARE) tests/system/wine

# On a machine with a GPU: see docs/gpus.md.
test-gpu: install
	$(BIN)/python -m benchmarks.gpu --report

lint: install
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/lint-imports --no-cache
	$(BIN)/mypy

check: lint test

bench: install
	$(BIN)/python -m benchmarks

# Measures the tables of docs/performance.md again.
PUBLISHED := median pairs cuts ddp straggler ahead whole_steps shared_cost checkpoint codings kernels commands
performance: install
	$(BIN)/python -m benchmarks $(PUBLISHED)
	$(BIN)/python -m benchmarks.support.page $(PUBLISHED)

# The site, into build/site. A warning ends it; with --quiet it would not.
docs: install
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --constraint constraints.txt --editable '.[docs]'
	$(BIN)/mkdocs build --strict --site-dir build/site

# Wheel and sdist, checked; and the wheel in an environment of its own, where it must work.
dist: install
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --constraint constraints.txt --editable '.[release]'
	rm -rf dist build/smoke
	$(BIN)/python -m build
	$(BIN)/twine check --strict dist/*
	$(PYTHON) -m venv build/smoke
	build/smoke/bin/python -m pip install --quiet --disable-pip-version-check --constraint constraints.txt "$$(ls dist/*.whl)"
	build/smoke/bin/python -P tests/project/smoke.py

clean:
	rm -rf .venv runs build dist src/*.egg-info
