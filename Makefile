# `make` lists the targets. Everything runs in .venv, made from requirements.lock; a second run finds it ready.

PYTHON_VERSION := $(shell cat .python-version)
PYTHON ?= python$(PYTHON_VERSION)
UV_VERSION := 0.14.1
IS_OUR_PYTHON := -c 'import sys; sys.exit(not sys.version.startswith("$(PYTHON_VERSION)."))'
VENV := .venv
BIN := $(VENV)/bin
UV := $(VENV)/tools/bin/uv
READY := $(VENV)/.ready
SITE_VENV := build/environments/site
SITE_LOCK := docs/tools/site.lock
SITE ?= build/site
CODE := statestore pipelines ops infra client tests docs/examples docs/tools
# Each process takes whole files, in their order, so that files of few and long tests do not come last.
# A crashed process ends the run: after replacing one, xdist can wait forever.
PYTEST = $(BIN)/python -m pytest --numprocesses $(or $(PROCESSES),2) --dist loadfile --no-loadscope-reorder --max-worker-restart 0
LIST_TARGETS = awk -F ':.*\#\# ' '/^[a-z-]+:.*\#\# / { printf "  make %-17s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)
EVERY_DAY := ^  make (demo|test|lint|types|docs|site)[ ]

# Where this is set, every test process would compile the tests and their helpers again.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.PHONY: help setup demo test journeys test-integration test-nightly test-upgrade simulate bench bench-nexmark bench-stores \
	lint types docs site screenshots lock clean

help:
	@echo "Every day:"
	@$(LIST_TARGETS) | grep -E '$(EVERY_DAY)'
	@echo
	@echo "Other targets:"
	@$(LIST_TARGETS) | grep -vE '$(EVERY_DAY)'

setup: $(READY) ## create .venv with the pinned packages

$(READY): requirements.lock pyproject.toml .python-version
	@$(PYTHON) $(IS_OUR_PYTHON) || \
		{ echo "Python $(PYTHON_VERSION) is needed: make PYTHON=/path/to/python$(PYTHON_VERSION)"; exit 1; }
	@$(BIN)/python $(IS_OUR_PYTHON) 2>/dev/null || $(PYTHON) -m venv --clear $(VENV)
	@# uv lives beside the packages, since sync removes what the lock does not name.
	@test "$$($(UV) --version 2>/dev/null | cut -d ' ' -f 2)" = $(UV_VERSION) || \
		$(BIN)/python -m pip install --quiet --disable-pip-version-check --upgrade --target $(VENV)/tools uv==$(UV_VERSION)
	@echo "installing the packages of requirements.lock (about 2 GB)"
	@# Compiled now: where PYTHONDONTWRITEBYTECODE is set, as in many images, every process would do it again.
	@$(UV) pip sync --python $(BIN)/python --quiet --require-hashes --compile-bytecode requirements.lock
	@$(UV) pip install --python $(BIN)/python --quiet --no-deps --editable .
	@$(BIN)/python -m compileall -q statestore pipelines ops infra
	@echo "compiling the loops and making the JVM's class archives"
	@$(BIN)/python -m ops.machine.warm_up --delta
	@touch $@

demo: setup ## count and join real flights through two kills and a lost disk, and check every result
	@$(BIN)/rollforward demo $(DEMO)

test: setup ## run the unit and property tests, and one pipeline on a real broker and Spark through a kill
	@$(PYTEST) $(TESTS)

journeys: PROCESSES ?= 0
journeys: setup ## follow users' stories in the real commands, one after the other (TESTS="-k lakehouse -s" shows one)
	@$(PYTEST) --durations 0 --durations-min 10 tests/journeys $(TESTS)

# Many of these tests wait for a server, so it takes four processes to keep two cores busy.
test-integration: PROCESSES ?= 4
test-integration: setup ## run the integration tests, which cover every guarantee of the README
	@$(PYTEST) --durations 20 tests/integration $(TESTS)

test-nightly: setup ## run tests/nightly with a new SEED, what has waited longest first; needs root, takes hours (MINUTES=120)
	@seed=$(or $(SEED),$$(shuf --input-range 1-2147483647 --head-count 1)); \
		replay="seed $$seed; replay a test with: make test-nightly SEED=$$seed TESTS=FILE::TEST"; \
		echo "$$replay"; trap 'echo "$$replay"' EXIT; \
		ROLLFORWARD_SEED=$$seed $(BIN)/python -m pytest -o testpaths=tests/nightly --oldest-first --minutes=$(or $(MINUTES),inf) \
			--junitxml=build/nightly.xml -o junit_family=xunit1 $(TESTS)

test-upgrade: setup ## let each release write pipelines, and continue them with the working tree
	@$(BIN)/python -m pytest tests/unit/upgrade tests/integration/upgrade tests/nightly/upgrade $(TESTS)

simulate: setup ## run new seeds of the simulation, and list the failpoints that none reached (SIMULATE="--seconds 1200", or "--seed 7 --count 1")
	@$(BIN)/python -m tests.support.simulation $(SIMULATE)

bench: setup ## measure throughput; the results go to a JSON file
	@$(BIN)/python -m tests.benchmarks $(BENCH)

bench-nexmark: setup ## run seven Nexmark queries here and on Flink (BENCH="--query q5")
	@$(BIN)/python -m tests.benchmarks.nexmark $(BENCH)

bench-stores: setup ## measure every mechanism of the stores against plain rocksdict
	@$(BIN)/python -m tests.benchmarks.stores $(BENCH)

lint: setup ## check style, format and the direction of imports
	@$(BIN)/ruff check $(CODE)
	@$(BIN)/ruff format --check $(CODE)
	@$(BIN)/lint-imports --no-logo

types: setup ## check the types of the source
	@$(BIN)/mypy
	@$(BIN)/mypy --package rollforward --config-file client/pyproject.toml

docs: setup ## regenerate the references of the commands, the status and the settings
	@$(BIN)/python -m docs.tools.reference

# It does not need .venv, so a machine that only publishes the manual installs no Spark.
site: $(SITE_VENV)/.ready ## build the manual as a web site in build/site/html; a broken link fails the build
	@$(SITE_VENV)/bin/python -m docs.tools.site $(SITE)
	@$(SITE_VENV)/bin/zensical build --clean --strict --config-file $(SITE)/mkdocs.yml
	@echo "to read it: $(PYTHON) -m http.server --bind 127.0.0.1 --directory $(SITE)/html"

$(SITE_VENV)/.ready: $(SITE_LOCK)
	@$(PYTHON) -m venv --clear $(SITE_VENV)
	@$(SITE_VENV)/bin/pip install --quiet --disable-pip-version-check --require-hashes --requirement $(SITE_LOCK)
	@touch $@

screenshots: setup ## run the demo and take the pictures of the Dagster pages in docs/images
	@$(BIN)/rollforward demo --keep
	@$(BIN)/python -m docs.tools.screenshots airports docs/images --home .rollforward-demo --graph
	@$(BIN)/python -m docs.tools.screenshots flights docs/images --home .rollforward-demo
	@ROLLFORWARD_HOME=.rollforward-demo $(BIN)/rollforward down --wipe

lock: setup ## pin the packages in requirements.lock, and those of the site (newest versions: make lock LOCK=--upgrade)
	@$(UV) pip compile pyproject.toml --group dev --extra cloud --extra traces --python-version $(PYTHON_VERSION) \
		--generate-hashes --no-header --no-annotate --no-emit-index-url --quiet $(LOCK) --output-file requirements.lock
	@# The image has the same versions, except where the extra `kubernetes` limits them.
	@cp requirements.lock infra/image.lock
	@$(UV) pip compile pyproject.toml --all-extras --python-version $(PYTHON_VERSION) \
		--generate-hashes --no-header --no-annotate --no-emit-index-url --quiet --output-file infra/image.lock
	@$(UV) pip compile --group site --python-version $(PYTHON_VERSION) \
		--generate-hashes --no-header --no-annotate --no-emit-index-url --quiet $(LOCK) --output-file $(SITE_LOCK)
	@echo "requirements.lock is new: make setup installs it"

clean: ## stop the demo and the local stack; delete their data, .venv and the caches
	@for home in .rollforward .rollforward-demo; do \
		if test -d $$home && test -x $(BIN)/rollforward; then ROLLFORWARD_HOME=$$home $(BIN)/rollforward down --wipe; fi; done
	@rm -rf $(VENV) .pytest_cache .mypy_cache .ruff_cache .import_linter_cache .hypothesis build *.egg-info
