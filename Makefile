# Set-up, demo and tests. Needs Python 3.14 and make; everything else is installed into .venv/ and a user cache.
PYTHON ?= python3.14
VENV := .venv
BIN := $(VENV)/bin
# Containers often set this. Each process would then compile all the packages that it imports, which takes seconds.
unexport PYTHONDONTWRITEBYTECODE
PIP := $(BIN)/python -m pip --quiet --disable-pip-version-check
LOCKED := install --require-hashes --no-deps -r
INSTALL_EDITABLE := $(BIN)/uv pip install --quiet --python $(BIN)/python --no-deps --no-build-isolation --editable .
# Number of parallel test processes, which share one cluster. Tests on servers also wait, so there are more than
# processors. Two of five run the tests that only compute, at a low priority.
PROCESSES ?= 5
# default, extended, or all: both in one run, as in CI.
SUITE ?= default
# These tests compile the kernels that workers do not need.
OTHER_KERNELS := $(patsubst %,tests/unit/%.py,sinks/test_rows base/query/test_cells producers/convert/test_times base/transport/test_murmur2)
SOURCES := $(shell find src producers stream_apps sinks schemas -name '*.py' -o -name '*.avsc' -o -name '*.cql' -o -name '*.sql' -o -name '*.lock' -o -name '*.xml' -o -path '*/page/static/*' -type f 2>/dev/null)

.PHONY: help install client dev demo example test test-extended trials check lint types unit integration soak endurance upgrade debezium faults faults-of-servers faults-report containers fuzz ledger bench bench-rate bench-delays bench-sensors bench-nexmark bench-views bench-many-keys bench-scale-out lock proto clean sbom

help: ## list the targets
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | awk -F ':.*## ' '{printf "  make %-16s %s\n", $$1, $$2}'

$(VENV)/.uv: requirements.lock
	$(PYTHON) -c 'import sys; sys.exit(0 if sys.version_info[:2] == (3, 14) else "fluvial needs Python 3.14: make PYTHON=/path/to/python3.14 …")'
	$(PYTHON) -m venv --without-pip $(VENV)
	@echo uv | awk -f requirements/select.awk - requirements.lock > $(VENV)/uv.lock
	@# Adding pip to the environment takes seconds, so the system's pip is used if there is one.
	$(PYTHON) -m pip --quiet --disable-pip-version-check --python $(BIN)/python $(LOCKED) $(VENV)/uv.lock 2>/dev/null \
	  || { $(PYTHON) -m venv $(VENV) && $(PIP) $(LOCKED) $(VENV)/uv.lock; }
	@touch $@

# Installs the lock file $1. Only pip uses its own configured package indexes.
INSTALL_LOCKED = $(BIN)/uv pip --quiet $(LOCKED) $1 --python $(BIN)/python || { $(PYTHON) -m venv $(VENV) && $(PIP) $(LOCKED) $1; }

# The locked packages that a file in requirements/ names.
$(VENV)/.build $(VENV)/.required $(VENV)/.extras: $(VENV)/.%: requirements/%.txt $(VENV)/.uv
	@awk -f requirements/select.awk $< requirements.lock > $@.txt
	$(call INSTALL_LOCKED,$@.txt)
	@touch $@

# All locked packages, with the development tools.
$(VENV)/.packages: $(VENV)/.uv
	$(call INSTALL_LOCKED,requirements.lock)
	@touch $@

# After `make dev`, the other targets keep the editable installation: with a wheel, `pytest` would test old code.
ifeq ($(wildcard $(VENV)/lib/*/site-packages/__editable__.fluvial-*),)
$(VENV)/.installed: $(VENV)/.build $(VENV)/.required pyproject.toml $(SOURCES)
	@rm -rf build/wheel build/lib && mkdir -p build/wheel
	$(BIN)/uv build --quiet --python $(BIN)/python --wheel --no-build-isolation --out-dir build/wheel .
	@# A hard link from another environment would change the files' ctime, and so invalidate the cached plans.
	$(BIN)/uv pip install --quiet --python $(BIN)/python --no-deps --link-mode copy --reinstall build/wheel/fluvial-*.whl
	@rm -rf build/lib build/bdist.*
	@touch $@
else
$(VENV)/.installed: $(VENV)/.build $(VENV)/.required pyproject.toml $(SOURCES)
	$(if $(filter pyproject.toml,$?),$(INSTALL_EDITABLE))
	@touch $@
endif

# What tests and benchmarks need.
$(VENV)/.wheel: $(VENV)/.packages $(VENV)/.installed
	@touch $@

install: $(VENV)/.installed $(VENV)/.extras ## install fluvial and its optional packages into .venv/, and compile its code for this machine
	$(BIN)/fluvial compile

client: $(VENV)/.build ## the Python client for devices as a wheel, in dist/
	$(PIP) wheel --no-deps --no-build-isolation --wheel-dir dist ./client
	@rm -rf client/build client/*.egg-info

dev: $(VENV)/.packages $(VENV)/.build $(VENV)/.required ## editable installation, to develop fluvial
	$(INSTALL_EDITABLE)
	@touch $(VENV)/.installed

demo: $(VENV)/.installed ## start servers, and run the shipped views over sensors and a feed
	$(BIN)/fluvial demo

example: $(VENV)/.installed ## run an application of examples/ on the local cluster: NAME=fleet, shop or another folder
	@test -f examples/$(NAME)/run.sh || { echo "choose NAME= from:" $(patsubst examples/%/run.sh,%,$(wildcard examples/*/run.sh)); exit 2; }
	$(BIN)/fluvial up
	cd examples/$(NAME) && PATH="$(CURDIR)/$(BIN):$$PATH" FLUVIAL_CLUSTER_DIR="$${FLUVIAL_CLUSTER_DIR:-$(CURDIR)/.fluvial}" sh run.sh

# Compile kernels and test modules once, instead of in each parallel process.
$(VENV)/.compiled: $(VENV)/.wheel
	$(BIN)/fluvial compile & $(BIN)/pytest -qq --collect-only >/dev/null; $(BIN)/pytest -qq $(OTHER_KERNELS) >/dev/null; wait
	@touch $@

test: ## unit tests, and the main paths on real servers that the tests start themselves. PROCESSES=1: one by one; SUITE=all: as in CI
	@echo "The default suite takes 6 to 12 minutes on two cores."
	@$(MAKE) --no-print-directory $(VENV)/.compiled
	$(BIN)/pytest -n $(PROCESSES) --suite $(SUITE) --durations-folder=build/durations/$(SUITE)

test-extended: ## what CI runs besides `make test`: a test of each other feature
	@$(MAKE) --no-print-directory test SUITE=extended

trials: $(VENV)/.compiled ## long trials and further seeds, for about two hours: PART="simulation unit" selects folders of tests/
	$(BIN)/pytest -n $(PROCESSES) --suite trials --hypothesis-profile thorough --durations-folder=build/durations/$@ $(addprefix tests/,$(PART))

unit: $(VENV)/.wheel ## for the edit loop: no servers, few random examples, under two minutes
	$(BIN)/pytest -q -n 3 --suite unit --hypothesis-profile quick --durations-folder=build/durations/$@ tests/unit tests/contract

integration: $(VENV)/.wheel ## the part of `make test` that uses real servers
	$(BIN)/pytest -q tests/integration tests/faults

soak: $(VENV)/.wheel ## random tests with new seeds: MINUTES=60; failures are stored and become part of `make test`
	$(BIN)/python tests/soak.py $(if $(MINUTES),--minutes $(MINUTES))

endurance: $(VENV)/.wheel ## three brokers and nodes under load, changes and faults: ONLY=application or examples, MINUTES=40 SEED=17
	MINUTES=$(MINUTES) SEED=$(SEED) $(BIN)/pytest -q -s tests/faults/endurance.py$(if $(ONLY),::test_$(ONLY))

upgrade: $(VENV)/.wheel ## upgrade a running deployment of each release: FROM=revision or path
	FROM=$(FROM) $(BIN)/pytest -q -s tests/integration/test_upgrade.py tests/faults/upgrade.py

debezium: $(VENV)/.wheel ## compare tables with PostgreSQL through a real Debezium: SEED=1 TRANSACTIONS=100
	$(BIN)/pytest -q -s tests/faults/debezium.py

faults: $(VENV)/.wheel ## fault injection with a report: TRIALS=20 or MINUTES=60, ROW=4 SEED=17
	$(BIN)/python tests/faults/run.py $(if $(ROW),--row $(ROW)) $(if $(SEED),--seed $(SEED)) $(if $(TRIALS),--trials $(TRIALS)) $(if $(MINUTES),--minutes $(MINUTES))

faults-of-servers: $(VENV)/.wheel ## faults of three brokers and three nodes: processes, network, clocks, disks (half an hour); SEED=17
	SEED=$(SEED) $(BIN)/pytest -q -s tests/faults/trials_*.py

faults-report: $(VENV)/.wheel ## update the fault report with the results in build/faults.ndjson
	cd tests && ../$(BIN)/python -c 'from support.trials import report; report.write_page()'

ENGINES := $(or $(CONTAINER_ENGINE),docker podman)
WORKING_ENGINE = $(shell for engine in $(ENGINES); do $$engine info >/dev/null 2>&1 && echo $$engine && break; done)

containers: ## build the image; run it alone, with Compose and as Helm's pods: BASE_IMAGE=… SERVER_IMAGES=stand-ins
	$(if $(WORKING_ENGINE),,$(error no container engine answers (tried: $(ENGINES)): install or start Docker or Podman))
	@$(MAKE) --no-print-directory $(VENV)/.wheel
	$(BIN)/pytest -v -s tests/containers

ledger: $(VENV)/.wheel ## check that acknowledged events are in the log despite faults: EVENTS=1000000 SEED=17
	$(BIN)/python tests/faults/run.py --row 24 --events $(or $(EVENTS),1000000) $(if $(SEED),--seed $(SEED))

fuzz: $(VENV)/.wheel ## fuzz the gateway's decoders, needs atheris: SECONDS=60 each, DECODER=sparkplug
	$(BIN)/python tests/fuzz/run.py $(if $(SECONDS),--seconds $(SECONDS)) $(if $(DECODER),--decoder $(DECODER))

lint: $(VENV)/.packages
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	PYTHONPATH=src $(BIN)/lint-imports --cache-dir build/import-linter

types: $(VENV)/.packages
	$(BIN)/mypy --config-file pyproject.toml -p fluvial

check: lint types unit ## lint, types and unit tests

bench: $(VENV)/.wheel ## the backfills of three applications, next to Flink SQL and DuckDB; needs 20 GB of memory
	$(BIN)/python tests/bench/run.py

bench-rate: $(VENV)/.wheel ## the highest live rate of a social feed, next to Flink SQL; takes over an hour
	$(BIN)/python tests/bench/run.py --suite rate

bench-delays: $(VENV)/.wheel ## the delays of twelve views under light traffic
	$(BIN)/python tests/bench/run.py --suite delays

bench-sensors: $(VENV)/.wheel ## the shipped sensor views, next to Flink and ClickHouse; AGAINST=revision or path adds another release
	$(BIN)/python tests/bench/run.py --suite sensors --backfill-events 4000000 --backfill-sensors 4000 --flink-slots 2 $(if $(AGAINST),--against $(AGAINST))

bench-nexmark: $(VENV)/.wheel ## Nexmark's queries as views, next to Flink SQL
	$(BIN)/python tests/bench/run.py --suite nexmark

bench-views: $(VENV)/.wheel ## twelve views with a growing history, with several tasks and with kills; 100 views; views with a clock
	$(BIN)/python tests/bench/run.py --suite views

bench-many-keys: $(VENV)/.wheel ## a social feed and a fleet with millions of keys; needs 40 GB of disk
	$(BIN)/python tests/bench/run.py --suite many-keys

bench-scale-out: $(VENV)/.wheel ## views with many partitions, with eight workers, and during a resize
	$(BIN)/python tests/bench/scale_out.py

lock: ## update requirements.lock and the files that follow from it
	PATH="$(CURDIR)/$(BIN):$$PATH" sh requirements/update.sh

sbom: $(VENV)/.uv ## list the packages of the container image in build/sbom.json (CycloneDX)
	@mkdir -p build
	$(BIN)/uv pip compile --quiet --generate-hashes --no-header --no-annotate --python-version 3.14 --python-platform linux --constraints requirements.lock --excludes docker/omitted.txt --extra cloud --extra mysql --extra otel --extra protobuf --output-file build/image.txt pyproject.toml
	$(BIN)/python deploy/sbom.py < build/image.txt > build/sbom.json

proto: ## generate schemas/*_pb2*.py from the .proto files
	mkdir -p build/proto/fluvial/schemas && cp schemas/*.proto build/proto/fluvial/schemas/
	cd build/proto && ../../$(BIN)/python -m grpc_tools.protoc -I. --python_out=. --pyi_out=. --grpc_python_out=. fluvial/schemas/ingest.proto fluvial/schemas/sparkplug.proto
	rm build/proto/fluvial/schemas/sparkplug_pb2_grpc.py
	cp build/proto/fluvial/schemas/*_pb2* schemas/

clean: ## remove build output and .venv/, but not .fluvial/ and the caches
	rm -rf build dist $(VENV) *.egg-info
