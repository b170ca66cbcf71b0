# `make help` lists the targets of daily work.
SHELL  := /bin/bash
PYTHON ?= python3
VENV   := .venv
BIN    := $(VENV)/bin
INSTALL := BOOKKEEPER_COMPILED=0 $(BIN)/python tools/venv_install.py
CONCURRENTLY := --no-print-directory --jobs
FILE   ?=
export FILE
SEEDS  ?= 1000
FIRST  ?= 0
HOURS  ?= 8
CANCELLATIONS ?= 1000
ROUNDS ?= 1000
RECORDS ?= 1000000
SEED   ?= 1
WORKERS ?= 4
TESTS ?= not interop and not long
PYTEST_ARGS ?=
BASE ?= main
DIST ?= dist
PARALLEL = $(BIN)/pytest -n $(WORKERS) --dist loadfile --no-loadscope-reorder $(PYTEST_ARGS)

# pytest itself runs uncompiled, so that tests can patch internals; the programs that it starts run compiled.
# With this prefix, pytest runs compiled too.
COMPILED := BOOKKEEPER_COMPILED=$(or $(BOOKKEEPER_COMPILED),auto)
BOTH_BUILDS := tests/unit/protocol tests/fuzz/test_protocol.py tests/fuzz/test_codec.py \
  $(patsubst %,tests/unit/client/wire/test_%.py,connections bulk_responses response_splitting) \
  tests/unit/client/adds/test_sender.py tests/unit/client/reads/test_batch_reads.py tests/unit/sync/test_appends.py \
  tests/unit/bookie/server/test_adds.py tests/unit/broker/test_codec.py \
  tests/unit/bookie/storage/test_striping.py tests/unit/client/reads/test_striped.py \
  tests/unit/spark/test_record_arrays.py
KILL_TESTS := tests/integration/test_kills.py tests/integration/test_stream_kills.py

# The tests start hundreds of Python processes, which would each compile their modules again.
unexport PYTHONDONTWRITEBYTECODE

# Describe a target with ##, or with ### if only `make help-all` should list it.
list = @awk -F':.* $(1) ' '/^\# --- /{gsub(/^\# --- | ---$$/, ""); heading = "\n" $$0 "\n"} \
  /^[a-z-]+:.* $(1) /{printf "%s  %-22s %s\n", heading, $$1, $$2; heading = ""}' Makefile
HASH := \#

.PHONY: help help-all
help:
	$(call list,$(HASH)$(HASH))
	@echo; echo "make help-all also lists the other demos and tests, the fault campaigns and the benchmarks."
help-all:
	$(call list,$(HASH)$(HASH)+)

# --- Setup ---

.PHONY: python
python:
	@command -v $(PYTHON) >/dev/null || { \
	  echo "Python 3.11 or newer is needed: install python3, or run make PYTHON=/path/to/python3.11" >&2; exit 1; }
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || { \
	  echo "Python 3.11 or newer is needed, $(PYTHON) is $$($(PYTHON) -V): run make PYTHON=/path/to/python3.11" >&2; exit 1; }

.PHONY: java
java:
	@command -v java >/dev/null && java -version 2>&1 | grep -qE 'version "(1[7-9]|[2-9][0-9])' || { \
	  echo "A JDK 17 or newer is needed (ZooKeeper and Spark run on it): install e.g. openjdk-17-jre-headless" >&2; exit 1; }

.PHONY: jdk
jdk: java
	@command -v javac >/dev/null && command -v mvn >/dev/null || { \
	  echo "A full JDK and Maven are needed to run Apache BookKeeper: install e.g. openjdk-17-jdk-headless and maven" >&2; \
	  exit 1; }

$(VENV)/.base: pyproject.toml constraints.txt | python
	@echo "setting up $(VENV) (200 MB)" >&2
	$(PYTHON) -m venv --without-pip $(VENV)
	$(INSTALL) -e '.[compile]'
	@touch $@

# uv installs no byte code. This much is compiled while mypyc, which starts on one core, leaves another idle.
$(VENV)/.imported: $(VENV)/.base
	@$(BIN)/python -m compileall -qq src $(addprefix $(VENV)/lib/*/site-packages/,pydantic rich typer) || true
	@touch $@

.PHONY: compile binaries
compile: $(VENV)/.base ### compile the data path with mypyc if its source has changed (C compiler)
	@$(MAKE) $(CONCURRENTLY) --silent binaries $(VENV)/.imported
binaries: $(VENV)/.base
	@$(BIN)/python tools/hatch_build.py

$(VENV)/.ready: $(VENV)/.base
	@echo "installing test dependencies, including Spark (1.3 GB)" >&2
	$(INSTALL) -e '.[test]'
	@touch $@

# gssapi is built from source, which takes minutes, and no quick test needs it.
$(VENV)/.kerberos: $(VENV)/.ready
	@command -v krb5-config >/dev/null && $(INSTALL) gssapi || \
	  echo "skipping the Kerberos tests: gssapi needs libkrb5-dev and a C compiler" >&2
	@touch $@

# Without this, each worker would compile the same modules. The run itself reports any error.
$(VENV)/.collected: $(VENV)/.ready
	@echo "compiling the quick tests to byte code" >&2
	@$(BIN)/pytest --collect-only --stage quick >/dev/null || true
	@touch $@

# The demos and `make test` compile only what they import. Some packages ship files that are not valid Python.
$(VENV)/.bytecode: $(VENV)/.ready
	@echo "compiling the dependencies to byte code" >&2
	@$(BIN)/python -W ignore -m compileall -qq -j 0 -x /tests/ src $(VENV)/lib || true
	@touch $@

# These caches cost more than they save in `make test`, which starts Spark once.
$(VENV)/.quick: $(VENV)/.ready tests/support/java_classes.py tests/support/compiled_spark.py | java
	@echo "building start-up caches for Spark and the tests (200 MB)" >&2
	@$(BIN)/python -m tests.support.compiled_spark
	@$(BIN)/python -m tests.support.java_classes $(VENV)/.spark.jsa >&2
	@$(BIN)/pytest --collect-only >/dev/null || true # compiles the tests once; the run reports any error
	@touch $@

.PHONY: setup
setup: $(VENV)/.base ## create .venv with the package and the test dependencies (about 3 minutes)
	@$(MAKE) $(CONCURRENTLY) --silent binaries $(VENV)/.kerberos $(VENV)/.bytecode

.PHONY: lock
lock: python ### update constraints.txt to the newest versions that pyproject.toml allows
	$(PYTHON) -m venv build/lock
	build/lock/bin/pip install --quiet --upgrade uv
	build/lock/bin/uv pip compile pyproject.toml --quiet --all-extras --group install --group wheel --universal --python-version 3.11 --upgrade \
	  --no-annotate --custom-compile-command 'make lock' --output-file constraints.txt

# auditwheel checks which system libraries the binaries need, and tags the wheel with the oldest Linux that has them.
.PHONY: wheel
wheel: python ## build a compiled wheel in dist, which installs without a compiler (PYTHON=python3; C compiler)
	rm -rf build/wheel
	$(PYTHON) -m venv build/wheel
	build/wheel/bin/pip install --quiet --constraint constraints.txt auditwheel patchelf
	BOOKKEEPER_COMPILED=1 build/wheel/bin/pip wheel --no-deps --wheel-dir build/wheel/unaudited .
	PATH="$$PWD/build/wheel/bin:$$PATH" auditwheel repair --wheel-dir $(DIST) build/wheel/unaudited/*.whl

.PHONY: clean
clean: ## remove the virtual environment, caches and build output
	rm -rf $(VENV) .pytest_cache .mypy_cache .ruff_cache .hypothesis .coverage dist build src/bookkeeper/_native

# --- Demos ---

.PHONY: demo
demo: compile ## ingest a file, kill a bookie and the writer, and verify the data (FILE=...)
	$(BIN)/bookkeeper demo $${FILE:+"$$FILE"}

.PHONY: demo-heal
demo-heal: compile ### kill one bookie, wipe another, and watch autorecovery (FILE=...)
	$(BIN)/bookkeeper demo-heal $${FILE:+"$$FILE"}

$(VENV)/.broker: $(VENV)/.base
	$(INSTALL) -e '.[broker]'
	@touch $@

.PHONY: demo-site
demo-site: compile $(VENV)/.broker ### destroy a cluster during transactions, and recover it from its bucket
	$(BIN)/bookkeeper demo-site

$(VENV)/.spark: $(VENV)/.base
	$(INSTALL) -e '.[spark,delta]'
	@touch $@

.PHONY: demo-spark
demo-spark: java compile $(VENV)/.spark ### read, export and scrub with Spark while a bookie is killed (FILE=...; JDK)
	$(BIN)/bookkeeper spark demo $${FILE:+"$$FILE"}

.PHONY: demo-pipeline
demo-pipeline: java compile $(VENV)/.spark ### stream files to a table while processes are killed (FILE=...; JDK)
	$(BIN)/bookkeeper spark demo-pipeline $${FILE:+"$$FILE"}

.PHONY: try-out
try-out: DIR = /tmp/bookkeeper-try-out
try-out: java compile $(VENV)/.spark ### run local bookies and a Spark cluster until Ctrl-C (DIR=...; JDK)
	$(BIN)/bookkeeper localbookie 3 --dir $(DIR) --spark 2

# --- Tests ---

.PHONY: test
test: java ## lint, types and quick tests of every layer (under 5 minutes; JDK)
	@$(MAKE) $(CONCURRENTLY) lint test-quick || { echo "make test failed: see the step marked *** above" >&2; exit 1; }

.PHONY: test-quick
test-quick: java binaries $(VENV)/.collected ### make test without lint and types (JDK)
	$(PARALLEL) -m '$(TESTS)' --stage quick --durations 10 -rfEs

.PHONY: test-changed
test-changed: ci-setup ## the slower tests that concern your changes (BASE=main; ARGS=--plan lists them; JDK, Maven)
	$(BIN)/python -m tests.ci --changed $(BASE) $(ARGS)

.PHONY: test-all
test-all: test test-standard ### the stages quick and standard of the gate (about 18 minutes; JDK)

.PHONY: test-standard
test-standard: java setup $(VENV)/.quick ### the part of test-all that make test leaves out (about 15 minutes; JDK)
	$(PARALLEL) -m '$(TESTS)' --stage standard --durations 20 -rfEs $(addprefix --ignore ,$(KILL_TESTS))
	$(COMPILED) $(PARALLEL) -m '$(TESTS)' --stage quick --stage standard -rfEs $(KILL_TESTS) $(BOTH_BUILDS) || [ $$? = 5 ] # 5: none selected

.PHONY: test-long
test-long: jdk setup $(VENV)/.quick $(VENV)/.docs $(VENV)/.kafka ### tests at full size, mutation searches, demos, benchmarks, installs (hours; JDK, Maven)
	FULL_TESTS=1 SPARK_FULL=1 $(PARALLEL) -m 'not interop' $(addprefix --ignore ,tests/long $(KILL_TESTS)) --timeout 3600; status=$$?; \
	  FULL_TESTS=1 $(COMPILED) $(PARALLEL) -m 'not interop' $(KILL_TESTS) $(BOTH_BUILDS) --timeout 3600 || status=1; \
	  $(BIN)/pytest tests/long -m long --timeout 3600 $(PYTEST_ARGS) && exit $$status

.PHONY: test-deploy
test-deploy: setup ### run systemd, Docker, Kubernetes, power cuts and several hosts (root on Debian; installs packages; micromamba)
	REQUIRE_PROGRAMS=1 $(BIN)/pytest tests/deploy -m '' --durations 20 -rfEs $(PYTEST_ARGS)

.PHONY: coverage
coverage: java setup $(VENV)/.quick ### line coverage of make test-all, with a report in build/coverage (JDK)
	$(PARALLEL) -m '$(TESTS)' --cov --cov-report=term:skip-covered --cov-report=html:build/coverage

.PHONY: test-spark
test-spark: java setup $(VENV)/.quick ### all Spark tests at full size, then a small ingest benchmark (JDK)
	FULL_TESTS=1 SPARK_FULL=1 $(BIN)/pytest tests/spark -m spark --timeout 3600
	$(BIN)/python -m bench ingest --mb 100

.PHONY: test-fast
test-fast: setup ### unit tests that need no JDK
	$(BIN)/pytest tests/unit tests/test_architecture.py tests/test_links.py tests/test_docs_site.py -m 'not slow and not long and not zookeeper'

.PHONY: test-interop
test-interop: jdk setup ### the gate's tests against Apache BookKeeper and Kafka (about 11 minutes; PEER_VERSION=4.17.3; JDK, Maven)
	$(COMPILED) $(PARALLEL) tests/interop tests/broker -m interop --stage interop

.PHONY: test-interop-history
test-interop-history: jdk setup ### random operations on a mixed Java and Python cluster (ROUNDS=1000 SEED=1)
	$(COMPILED) $(BIN)/pytest tests/interop/test_history.py -m interop --rounds $(ROUNDS) --seed $(SEED)

.PHONY: compatibility
compatibility: jdk setup ### test against 4.17.3 and 4.18.2 and regenerate docs/interop-results.md
	for version in 4.17.3 4.18.2; do \
	  PEER_VERSION=$$version $(COMPILED) $(PARALLEL) tests/interop -m interop --rounds $(ROUNDS) --seed $(SEED) --record || exit; \
	done

.PHONY: ci-setup
ci-setup: jdk setup $(VENV)/.quick $(VENV)/.docs $(VENV)/.kafka

.PHONY: ci
ci: ci-setup ## the gate, which every commit must pass; .ci/run also installs its tools (about 35 minutes; root, JDK, Maven)
	$(BIN)/python -m tests.ci

.PHONY: release
release: ### run or resume the release set, and only then build the commit's wheel in dist (about 9 hours; root on Debian)
	@test -z "$$(git status --porcelain)" || { echo "a release is built from a commit: commit or remove your changes" >&2; exit 1; }
	.ci/run --release
	rm -rf build/release
	git clone --quiet . build/release
	$(MAKE) -C build/release wheel DIST=$(abspath $(DIST))

# --- Fault campaigns ---

.PHONY: simulate
simulate: setup ### simulate a cluster under faults (SEEDS=1000 FIRST=0; SEED=n replays one)
ifeq ($(origin SEED),command line)
	$(BIN)/python -m tests.simulator --seed $(SEED)
else
	$(BIN)/python -m tests.simulator --seeds $(SEEDS) --first $(FIRST)
endif

.PHONY: simulate-crashes
simulate-crashes: setup ### crash one simulated bookie on each storage engine (SEEDS=1000 FIRST=0)
	$(BIN)/python -m tests.simulator.crashes --seeds $(SEEDS) --first $(FIRST)

.PHONY: simulate-streams
simulate-streams: setup ### simulate a stream under faults (same variables)
ifeq ($(origin SEED),command line)
	$(BIN)/python -m tests.simulator --workload streams --seed $(SEED)
else
	$(BIN)/python -m tests.simulator --workload streams --seeds $(SEEDS) --first $(FIRST)
endif

.PHONY: simulate-sinks
simulate-sinks: setup ### simulate the Spark sink under faults (same variables)
ifeq ($(origin SEED),command line)
	$(BIN)/python -m tests.simulator --workload sinks --seed $(SEED)
else
	$(BIN)/python -m tests.simulator --workload sinks --seeds $(SEEDS) --first $(FIRST)
endif

.PHONY: simulate-combined
simulate-combined: setup ### simulate all workloads, faults and operator procedures together (same variables)
ifeq ($(origin SEED),command line)
	$(BIN)/python -m tests.simulator --workload combined --seed $(SEED)
else
	$(BIN)/python -m tests.simulator --workload combined --seeds $(SEEDS) --first $(FIRST)
endif

.PHONY: damage-sweep
damage-sweep: setup ### damage each kind of bookie file in each way, on each storage engine (ARGS=--help)
	$(BIN)/python -m tests.damage $(ARGS)

.PHONY: chaos
MINUTES ?= 10
chaos: java setup ### inject random faults into a cluster of real processes (MINUTES=10 SEED=1 STORE=zookeeper|etcd TRANSIENT=1)
	$(BIN)/python -m tests.chaos $(if $(TRANSIENT),--transient) --minutes $(MINUTES) --seed $(SEED) $(if $(STORE),--store $(STORE))

.PHONY: kills
kills: ROUNDS = 50
kills: setup ### kill -9 bookies, ledger writers and readers (ROUNDS=50)
	FULL_TESTS=1 KILL_ROUNDS=$(ROUNDS) $(COMPILED) $(BIN)/pytest tests/integration/test_kills.py --timeout 7200

.PHONY: stream-kills
stream-kills: ROUNDS = 20
stream-kills: setup ### kill -9 a stream's writer, reader and bookies (ROUNDS=20 RECORDS=1000000)
	$(BIN)/python -m tests.integration.stream_kills --rounds $(ROUNDS) --records $(RECORDS)

.PHONY: broker-kills
broker-kills: jdk setup ### Kafka's verifiable clients while brokers, bookies and the metadata leader fail (MINUTES=10 SEED=1 STORE=zookeeper|etcd|sqlite)
	$(BIN)/python -m tests.broker.kills --minutes $(MINUTES) --seed $(SEED) $(if $(STORE),--store $(STORE))

.PHONY: deliveries
deliveries: jdk setup ### compare Kafka clients' delivery reports with the log while three nodes fail (MINUTES=10 SEED=1; etcd)
	$(BIN)/python -m tests.broker.deliveries --minutes $(MINUTES) --seed $(SEED)

.PHONY: spark-kills
spark-kills: ROUNDS = 50
spark-kills: java setup ### kill -9 Spark processes, bookies and ZooKeeper (ROUNDS=50; SQLITE=1 for SQLite)
	$(BIN)/python -m tests.spark.kills --rounds $(ROUNDS) $(if $(SQLITE),,--zookeeper)

.PHONY: cancellations
cancellations: setup ### cancel simulated operations at random awaits (CANCELLATIONS=1000 FIRST=0)
	$(BIN)/python -m tests.simulator --cancellations $(CANCELLATIONS) --first $(FIRST)

.PHONY: soak
soak: FIRST = 100000
soak: setup ### simulate for a fixed time (HOURS=8 FIRST=100000)
	$(BIN)/python -m tests.simulator --hours $(HOURS) --first $(FIRST)

.PHONY: mutations
mutations: setup ### search for a seed that detects each deliberate bug (about an hour)
	$(BIN)/python -m tests.mutations

.PHONY: model
model: setup ### model-check the protocol, including searches that need gigabytes
	$(BIN)/python -m tests.model --big

# --- Code and documentation ---

.PHONY: lint
lint: $(VENV)/.ready ### run ruff and mypy --strict
	$(BIN)/ruff check . && $(BIN)/ruff format --check . && $(BIN)/mypy

.PHONY: format
format: $(VENV)/.ready ## format the code and apply ruff's fixes
	$(BIN)/ruff check --fix . ; $(BIN)/ruff format .

$(VENV)/.docs: $(VENV)/.base
	$(INSTALL) -e '.[docs,broker]'
	@touch $@

.PHONY: docs
docs: $(VENV)/.ready $(VENV)/.docs ## regenerate the references and the blocking API's stub, then build the site
	$(BIN)/python -m bookkeeper.cli.reference docs
	$(BIN)/python -m tests.support.sync_stubs
	$(MAKE) --no-print-directory site

.PHONY: site
site: $(VENV)/.docs ### build the site in build/site; fails on broken links
	NO_MKDOCS_2_WARNING=1 $(BIN)/python -m mkdocs build
	@echo "build/site/index.html"

# --- Benchmarks ---
# Results are also saved in build/bench.

.PHONY: bench-heal
bench-heal: jdk setup ### re-replication time compared with Apache BookKeeper (QUICK=1; JDK, Maven)
	$(BIN)/python -m bench repair --pairs 1 --ledgers $(if $(QUICK),500,10000)

.PHONY: bench
bench: setup ### CPU time per entry of appends, reads, repair and recovery
	$(BIN)/python -m bench cliffs --only default

.PHONY: bench-compare
PAIRS ?= 3
MEASURED ?= 10
WARM ?= 60
bench-compare: jdk setup ### full comparison with Apache BookKeeper (hours; PAIRS=3 MEASURED=10 WARM=60; JDK, Maven)
	status=0; for case in java features latency repair pulsar; do \
	  $(BIN)/python -m bench $$case --pairs $(PAIRS) --seconds $(MEASURED) --warm $(WARM) --peers 4.18.2 4.17.3 || status=1; \
	done; exit $$status

.PHONY: bench-main
bench-main: jdk setup ### the main rows of the comparison (WARM=60; JDK, Maven)
	$(BIN)/python -m bench java --warm $(WARM)

.PHONY: bench-cpu
bench-cpu: compile ### CPU time per append compared with another checkout (BASELINE=directory PAIRS=3)
	$(BIN)/python -m bench cpu --baseline "$${BASELINE:?name the other checkout}" --pairs $(PAIRS)

.PHONY: bench-scale
bench-scale: jdk setup ### cost of operations as bookies and streams grow (half an hour, 8 GB; ARGS=--help; JDK, Maven)
	$(BIN)/python -m bench scale $(ARGS)

.PHONY: bench-quick
bench-quick: jdk setup ### short comparison with Apache BookKeeper and with the last run (JDK, Maven)
	$(BIN)/python -m bench java --pairs 1 --java-pairs 1 --seconds 3 --warm 8 --preload 0 --directory build/bench-quick

.PHONY: hostile
SECONDS_EACH ?= 120
CONNECTIONS ?= 200
hostile: setup ### latency and memory with misbehaving connections (SECONDS_EACH=120 CONNECTIONS=200)
	$(BIN)/python -m bench hostile --seconds $(SECONDS_EACH) --connections $(CONNECTIONS)

$(VENV)/.kafka: $(VENV)/.base
	$(INSTALL) -e '.[bench]'
	@touch $@

.PHONY: bench-kafka
bench-kafka: jdk setup $(VENV)/.kafka ### the broker compared with Apache Kafka (JDK, Maven)
	$(BIN)/python -m bench kafka
	$(BIN)/python -m bench broker

.PHONY: bench-targets
bench-targets: jdk setup $(VENV)/.kafka ### the speed targets, up to a million ledgers (BASELINE=directory ARGS=--help; JDK, Maven, etcd)
	$(BIN)/python -m bench targets --baseline "$${BASELINE:?name the other checkout}" $(ARGS)

.PHONY: bench-spark
SPARK_PAIRS = $(if $(filter command line,$(origin ROUNDS)),--pairs $(ROUNDS))
bench-spark: jdk setup $(VENV)/.kafka ### the Spark connector compared with Kafka's (ROUNDS=n; JDK, Maven)
	$(BIN)/python -m bench topics $(SPARK_PAIRS)
	$(BIN)/python -m bench table $(SPARK_PAIRS)

.PHONY: bench-ingest
bench-ingest: java setup ### time and worker memory of ingest at 100 MB and 1 GB (8 GB of disk; JDK)
	$(BIN)/python -m bench ingest

.PHONY: bench-spark-volume
GB ?= 10
bench-spark-volume: java setup ### write and verify a large stream with Spark (GB=10; needs three times that on disk)
	$(BIN)/python -m bench volume --gb $(GB)
