# Without a target, make lists the targets.
.DEFAULT_GOAL := help
SHELL := bash
.SHELLFLAGS := -euo pipefail -c

FUZZ_MINUTES ?= 14
CHAOS_MINUTES ?= 30
SIM_HOURS ?= $(if $(SIM_SEED),,8)
SIM_SEED ?=
SIM_DIR ?=
BENCH_FLAGS ?=
PLATFORMS ?= linux_amd64 linux_arm64 darwin_amd64 darwin_arm64
# The previous release, and the path of its binary.
FROM ?= c09ad55a
PREVIOUS := $(CURDIR)/bin/holdfast-previous
# Modules with heavy dependencies, which the main module must not have.
MODULES := cluster-tests/bench cluster-tests/console cluster-tests/install cluster-tests/peers examples/queues/outbox
GOLANGCI_LINT := github.com/golangci/golangci-lint/v2/cmd/golangci-lint@v2.15.0
ACTIONLINT := github.com/rhysd/actionlint/cmd/actionlint@v1.7.7
GOVULNCHECK := golang.org/x/vuln/cmd/govulncheck@v1.11.0

# Number of packages tested in parallel. Tests with real nodes mostly wait for elections.
TEST_PACKAGES ?= $(shell echo $$(($$(getconf _NPROCESSORS_ONLN) + 2)))
# Packages whose tests wait longest. They start first, so that the others can run meanwhile.
FIRST := ./node/process ./node ./cmd/holdfast
# Packages that make test leaves to make test-slow. Each links a whole node, which takes seconds, to test a checker or the SDK.
SLOW_PACKAGES := ./cluster-tests/check ./cluster-tests/planted ./cluster-tests/sdk/...
# make vet runs all of go vet, so go test need not run a part of it again.
# The timeout only catches hangs. Next to other jobs on two cores, the slowest package needs 20 minutes.
GO_TEST := go test -vet=off -timeout 50m -p $(TEST_PACKAGES)

# With this GOGC, the compiler and the linker use more memory and less time.
vet lint test test-type race test-slow-sim test-slow-real test-clients test-console test-release: export GOGC ?= 300
# Releases are built without cgo, and so are these tests, which then share their compiled packages. With cgo, each test
# binary that has Pebble needs a second linker.
test test-type test-slow-sim test-slow-real test-clients test-console test-release: export CGO_ENABLED := 0

.PHONY: help
help: ## list the targets
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | awk -F ':.*## ' '{printf "  %-16s %s\n", $$1, $$2}'

.PHONY: deps
deps: ## download the modules
	for module in . $(MODULES); do go mod download -C $$module; done

.PHONY: build
build: ## build bin/holdfast
	go build -o bin/holdfast ./cmd/holdfast

.PHONY: release
release: ## replace dist with archives, packages and checksums for PLATFORMS (Linux and macOS, amd64 and arm64)
	rm -rf dist
	for platform in $(PLATFORMS); do \
		CGO_ENABLED=0 GOOS=$${platform%_*} GOARCH=$${platform#*_} go build -trimpath -ldflags=-s -o dist/$$platform/holdfast ./cmd/holdfast; \
	done
	deploy/package.sh dist

.PHONY: proto proto-check
proto: ## generate Go code and the OpenAPI description from api/proto (needs protoc)
	api/proto/generate.sh

proto-check: ## check that the generated code is current (needs protoc)
	api/proto/generate.sh --check

.PHONY: vet
vet: ## check the format and run go vet, in all modules
	@unformatted=$$(git ls-files --cached --others --exclude-standard '*.go' | xargs -r gofmt -l); \
	if [ -n "$$unformatted" ]; then echo "not formatted, run gofmt -w on:"; echo "$$unformatted"; exit 1; fi
	go vet ./...
	go vet -tags planted ./internal/inject
	go vet -tags soak ./cluster-tests/chaos
	for module in $(MODULES); do go vet -C $$module ./...; done

.PHONY: lint
lint: bin/linters ## run golangci-lint with .golangci.yml, and actionlint (the first run builds them: a few minutes)
	bin/linters/golangci-lint run ./...
	bin/linters/actionlint

bin/linters: Makefile
	GOBIN=$(CURDIR)/$@.new go install $(GOLANGCI_LINT)
	GOBIN=$(CURDIR)/$@.new go install $(ACTIONLINT)
	rm -rf $@
	mv $@.new $@

.PHONY: vuln
vuln: ## check Go and the modules for known vulnerabilities; fails if it cannot download their database
	go run $(GOVULNCHECK) ./...

# The go test cache does not track the binary that the multi-process tests build, hence -count 1.
.PHONY: test
test: ## unit tests, three processes through a kill -9, and a short simulation; needs only Go (5 minutes)
	@$(GO_TEST) -short -count 1 ./cluster-tests/sim $(FIRST) ./cluster-tests/chaos $$(go list ./... | grep -vxFf <(go list $(SLOW_PACKAGES)))

.PHONY: test-type
test-type: ## test one data type in all layers, as in T=queues (a minute)
	@GO_TEST='$(GO_TEST) -short' cluster-tests/type.sh '$(T)'

# .ci/run lists these parts too, to run them side by side.
.PHONY: test-full
test-full: race test-slow test-clients test-console test-release ## everything that make test skips: the five targets below

# With several processors, the timers of package synctest can crash the race detector (go.dev/issue/78156). It finds unordered
# accesses with one processor too.
RACE_SKIPS = $(shell grep ^Test cluster-tests/race-skips.txt | paste -sd '|')
.PHONY: race
race: export GORACE ?= atexit_sleep_ms=0
race: ## the unit tests of the packages with goroutines, with the race detector (needs a C compiler)
	$(GO_TEST) -short -race -cpu 1 -skip '$(RACE_SKIPS)' $(FIRST) ./cluster-tests/sdk ./client/... ./node/... ./console/... ./rpc/... ./internal/... ./storage/...

# A pattern for the tests that call testenv.Slow, and their packages. make test runs the other tests in these packages.
SLOW_TESTS = ^($(shell git grep --untracked -hE '^func |testenv[.]Slow' -- '*_test.go' | tr '()' '  ' | awk '/^func / {name = $$2; next} {print name}' | paste -sd '|'))$$
WITH_SLOW_TESTS = $(sort $(dir $(shell git grep --untracked -lF testenv.Slow -- '*_test.go')))

.PHONY: test-slow test-slow-real test-slow-sim
test-slow: test-slow-sim test-slow-real ## the tests that call testenv.Slow, and SLOW_PACKAGES: more simulation, more chaos, the checkers, the SDK with whole nodes

# On several processors, a simulated cluster spends much CPU on waking threads.
test-slow-sim:
	$(GO_TEST) -cpu 1 -count 1 -run '$(SLOW_TESTS)' ./cluster-tests/sim

test-slow-real:
	$(GO_TEST) -p 1 -count 1 -run '$(SLOW_TESTS)' $(addprefix ./,$(filter-out cluster-tests/sim/ cluster-tests/sdk/,$(WITH_SLOW_TESTS)))
	$(GO_TEST) -p 1 -count 1 $(SLOW_PACKAGES)

.PHONY: test-clients test-console test-release
test-clients: ## the real clients of Redis, OpenFeature, beanstalkd, Prometheus, OpenTelemetry, tus and Segment, and SeaweedFS, clamd, ffmpeg, vips and DuckDB with real processes
	cd cluster-tests/peers && $(GO_TEST) -count 1 ./...

test-console: ## the console in Chromium
	cd cluster-tests/console && $(GO_TEST) -count 1

test-release: ## replace dist with a release for Linux and one for macOS, and test its packages, the Compose file and the chart
	@$(MAKE) --no-print-directory release PLATFORMS="linux_$$(go env GOHOSTARCH) darwin_arm64"
	cd cluster-tests/install && HOLDFAST_DIST="$(CURDIR)/dist" go test -vet=off -timeout 40m -count 1 -parallel 8 -v . | grep -v '^=== '

.PHONY: proof
proof: ## full verification suite: injected bugs, fuzzing, long simulation, chaos and upgrade, with one table of results (2 hours); PARTS='fuzz sim' selects
	@cluster-tests/proof.sh $(PARTS)

.PHONY: console-cases screenshots
console-cases: ## test the console in Chromium with full sizes and time limits; needs an idle machine
	cd cluster-tests/console && go test -count 1 -timeout 30m -v -run "TestConsole/$${RUN:-}" -full

screenshots: ## replace bin/screenshots with all pages of the console: light and dark, 1280 and 390 pixels wide
	rm -rf bin/screenshots
	cd cluster-tests/console && go test -count 1 -timeout 30m -run TestScreenshots -screenshots "$(CURDIR)/bin/screenshots"

# Before Go 1.27, the end of -fuzztime is sometimes reported as a failure (go.dev/issue/75804). Such a target must pass a second run.
.PHONY: fuzz
fuzz: ## run all fuzz targets for FUZZ_MINUTES (14) in total, builds included, at least a second each
	@bin=$$(mktemp -d); trap 'rm -r "$$bin"' EXIT; cache=$$(go env GOCACHE)/fuzz; targets=(); \
	packages=$$(git grep --untracked -lE '^func Fuzz' -- '*_test.go' | xargs -n 1 dirname | sort -u); \
	for package in $$packages; do \
		mkdir -p "$$bin/$$package"; \
		go test -c -fuzz . -o "$$bin/$$package/test" "./$$package"; \
		for target in $$(cd "$$package" && "$$bin/$$package/test" -test.list '^Fuzz'); do targets+=("$$package $$target"); done; \
	done; \
	left=$${#targets[@]}; \
	for one in "$${targets[@]}"; do \
		read -r package target <<< "$$one"; \
		seconds=$$(((60 * $(FUZZ_MINUTES) - SECONDS) / left)); left=$$((left - 1)); \
		echo "== $$package $$target"; \
		fuzz() (cd "$$package" && "$$bin/$$package/test" -test.v -test.run '^$$' -test.fuzz "^$$target\$$" \
			-test.fuzztime "$$((seconds > 1 ? seconds : 1))s" -test.fuzzcachedir "$$cache/$$package"); \
		if fuzz > "$$bin/output" 2>&1; then \
			cat "$$bin/output"; \
		elif grep -qx ' *context deadline exceeded' "$$bin/output" && ! grep -q 'Failing input' "$$bin/output"; then \
			echo "Go has reported the end of the time as an error, so the target runs again."; \
			fuzz; \
		else \
			cat "$$bin/output"; exit 1; \
		fi; \
	done

.PHONY: chaos
chaos: ## test real processes under faults for CHAOS_MINUTES (30) and update docs/results/reliability.md, which explains more settings
	CHAOS_MINUTES=$(CHAOS_MINUTES) CHAOS_DIR=$${CHAOS_DIR:-$(CURDIR)/bin/chaos} CHAOS_OUT=$${CHAOS_OUT-$(CURDIR)/docs/results/reliability.md} \
		go test -count 1 -timeout 0 -v ./cluster-tests/chaos

.PHONY: redis-failover
redis-failover: ## count the acknowledged writes that Holdfast and Valkey lose in FAILOVERS (3) failovers of each kind, and update docs/results/redis-failover.md (15 minutes; needs root, ip, iptables and valkey-server)
	FAILOVERS=$${FAILOVERS:-3} FAILOVER_OUT=$${FAILOVER_OUT-$(CURDIR)/docs/results/redis-failover.md} \
		go test -count 1 -timeout 0 -v -run TestRedisFailoverComparedWithValkey ./cluster-tests/chaos

.PHONY: upgrade
upgrade: previous ## upgrade real clusters under load and faults; FROM is a git revision or a binary (the previous release)
	UPGRADE_FROM='$(PREVIOUS)' go test -count 1 -timeout 30m -v -run "$${RUN:-TestUpgrade}" ./cluster-tests/chaos

.PHONY: golden-data
golden-data: previous ## write a data directory and a backup with release FROM, as fixtures for make test
	UPGRADE_FROM='$(PREVIOUS)' go test -count 1 -run 'TestRecordARelease|OfEveryRelease' ./cmd/holdfast

# Old revisions are built with the Raft libraries that this revision uses, because they pin a version that we no longer accept.
RAFT_FAMILY = $(shell go list -m -f '-require={{.Path}}@{{.Version}}' $(addprefix github.com/hashicorp/,raft memberlist go-metrics))
.PHONY: previous
previous:
	@mkdir -p bin; \
	if [ -f '$(FROM)' ]; then install '$(FROM)' '$(PREVIOUS)'; exit; fi; \
	source=$$(mktemp -d); trap 'rm -r "$$source"' EXIT; \
	git archive '$(FROM)' | tar -x -C "$$source"; \
	go mod edit -C "$$source" -dropreplace=github.com/hashicorp/go-metrics $(RAFT_FAMILY); \
	go build -C "$$source" -mod=mod -pgo=off -trimpath -o '$(PREVIOUS)' ./cmd/holdfast

.PHONY: planted
planted: ## inject each bug in turn and check that the simulation detects it; RUN='TestEvery.*/skip_dedup' and PLANTED_SEED=N select
	go test -tags planted -count 1 -timeout 0 -v -run "$${RUN:-.}" ./cluster-tests/planted

.PHONY: sim
sim: ## test simulated clusters for SIM_HOURS (8) of virtual time and update docs/results/reliability.md; SIM_SEED=N runs only that seed, without updating; SIM_DIR=DIR keeps the logs and histories of all seeds
	SIM_HOURS=$(SIM_HOURS) SIM_SEED=$(SIM_SEED) SIM_DIR=$(SIM_DIR) SIM_OUT=$${SIM_OUT-$(if $(SIM_HOURS),$(CURDIR)/docs/results/reliability.md)} \
		go test -cpu $${GOMAXPROCS:-1} -parallel $${GOMAXPROCS:-1} -count 1 -timeout 0 -v -run TestSimulation ./cluster-tests/sim

.PHONY: scale
scale: ## simulate clusters of SCALE_NODES ("5 10 25 100") nodes with ten shards per node, and update docs/results/scale.md (slow; needs 12 GB)
	SCALE_NODES="$${SCALE_NODES:-5 10 25 100}" SCALE_OUT=$${SCALE_OUT-$(CURDIR)/docs/results/scale.md} GOGC=200 GOMEMLIMIT=11GiB \
		nice go test -cpu 1 -count 1 -timeout 0 -v -run TestCostBySize ./cluster-tests/sim

.PHONY: sim-health
sim-health: ## check health reports of degraded simulated clusters by stopping what they say is safe to lose, in HEALTH_ROUNDS (40) scenarios each
	HEALTH_ROUNDS=$${HEALTH_ROUNDS:-40} go test -cpu 1 -count 1 -timeout 0 -v -run TestWhatHealthSays ./cluster-tests/sim

.PHONY: sim-redis
sim-redis: ## check that the Redis port is linearizable in REDIS_SEEDS (24) simulated clusters under faults and splits
	REDIS_SEEDS=$${REDIS_SEEDS:-24} go test -cpu 1 -count 1 -timeout 0 -v -run TestRedisPortIsLinearizable ./cluster-tests/sim

.PHONY: sim-tasks chaos-tasks
sim-tasks: ## track TASKS (1000000) tasks through simulated clusters under faults
	TASKS=$${TASKS:-1000000} go test -cpu 1 -count 1 -timeout 0 -v -run TestManyTasks ./cluster-tests/sim

chaos-tasks: ## track TASKS (1000000) tasks through real processes under faults
	TASKS=$${TASKS:-1000000} go test -count 1 -timeout 0 -v -run TestManyTasks ./cluster-tests/chaos

.PHONY: soak
soak: ## idle nodes, and then all data types under faults for SOAK_MINUTES (120) with caches of SOAK_MEMORY (256MiB); updates soak.md and soak.svg in SOAK_DIR (docs/results); needs an idle machine
	SOAK_MINUTES=$${SOAK_MINUTES:-120} SOAK_MEMORY=$${SOAK_MEMORY:-256MiB} SOAK_DIR=$${SOAK_DIR:-$(CURDIR)/docs/results} \
		go test -tags soak -count 1 -timeout 0 -v -run TestSoak ./cluster-tests/chaos

.PHONY: sim-splits chaos-splits
sim-splits: ## split the shards of simulated clusters under faults until OPS (250000) operations of all data types are checked; with BURST=1024, most are rate limit checks
	OPS=$${OPS:-250000} go test -count 1 -timeout 0 -v -run TestManySplits ./cluster-tests/sim

chaos-splits: ## split the shards of real processes under faults until OPS (100000) operations of all data types are checked; with BURST=2048, most are rate limit checks
	OPS=$${OPS:-100000} go test -count 1 -timeout 0 -v -run TestManySplits ./cluster-tests/chaos

.PHONY: suggest-scan
suggest-scan: ## compare autocomplete with a plain scan for SCAN_QUERIES (100000) queries on 20,000 changing phrases
	SCAN_QUERIES=$${SCAN_QUERIES:-100000} go test -count 1 -timeout 0 -v -run TestResultsEqualAPlainScan ./rpc/types/suggest/rank

MEASURE := cd cluster-tests/bench && ../../bin/holdfast-bench -out ../../docs/results/benchmarks.md
OVERVIEW := go run ./cluster-tests/results/overview docs/results

.PHONY: bench-all bench bench-program
bench-all: bench bench-splits bench-scaleout bench-background bench-large bench-console ## replace all tables of docs/results/benchmarks.md in one run (three hours; needs what bench needs)

bench: bench-program ## compare Holdfast with Valkey, etcd, Redis, flagd and NATS (an hour; needs valkey-server and redis-server)
	$(MEASURE) -work fleet $(BENCH_FLAGS)
	$(MEASURE) -work resp -warmup 1s -duration 4s $(BENCH_FLAGS)
	$(MEASURE) -work limits $(BENCH_FLAGS)
	$(MEASURE) -work sessions $(BENCH_FLAGS)
	$(MEASURE) -work links $(BENCH_FLAGS)
	$(MEASURE) -work flags $(BENCH_FLAGS)
	$(MEASURE) -work queues $(BENCH_FLAGS)
	$(MEASURE) -work sqs $(BENCH_FLAGS)
	$(MEASURE) -work counters $(BENCH_FLAGS)
	$(MEASURE) -work tls $(BENCH_FLAGS)
	$(MEASURE) -work bulk -rounds 5 $(BENCH_FLAGS)
	$(OVERVIEW)

.PHONY: bench-fleet bench-resp bench-scaleout bench-background bench-large
bench-fleet: bench-program ## compare 256 separate clients, and one that batches, with Valkey (7 minutes; needs valkey-server)
	$(MEASURE) -work fleet $(BENCH_FLAGS)
	$(OVERVIEW)

bench-resp: bench-program ## compare the Redis port with Valkey, with 256 connections (5 minutes; needs valkey-server)
	$(MEASURE) -work resp -warmup 1s -duration 4s $(BENCH_FLAGS)

bench-scaleout: bench-program ## measure the CPU time of the busiest node with 3, 6 and 12 nodes, and 32 shards against 2 (12 minutes)
	$(MEASURE) -work scaleout $(BENCH_FLAGS)

bench-background: bench-program ## measure latency at half of peak load during sweeps, compactions and metrics ingestion (6 minutes)
	$(MEASURE) -work background $(BENCH_FLAGS)

bench-large: bench-program ## measure 20 million sessions, and as many links, on nodes with --memory 256MiB (two hours; needs 20 GB of disk)
	$(MEASURE) -work large $(BENCH_FLAGS)

.PHONY: bench-overview
bench-overview: ## draw the chart and the table at the top of docs/results/benchmarks.md from the measured figures
	$(OVERVIEW)

bench-program:
	cd cluster-tests/bench && go build -o ../../bin/holdfast-bench .

.PHONY: bench-notifications
bench-notifications: bench-program ## compare notifications with tasks and Postfix, and update docs/results/notifications.md (5 minutes; needs postfix and root)
	cd cluster-tests/bench && ../../bin/holdfast-bench -out ../../docs/results/notifications.md -work notifications $(BENCH_FLAGS)
	$(OVERVIEW)

.PHONY: bench-files
bench-files: bench-program ## compare uploads with tusd and with plain files, and update docs/results/files.md (8 minutes; needs weed, 30 GB of disk and 12 GB in /dev/shm)
	cd cluster-tests/bench && ../../bin/holdfast-bench -out ../../docs/results/files.md -work files $(BENCH_FLAGS)
	$(OVERVIEW)

.PHONY: bench-activity
bench-activity: bench-program ## compare activity events with PostgreSQL and DuckDB, and update docs/results/activity.md (7 minutes; needs both)
	cd cluster-tests/bench && ../../bin/holdfast-bench -out ../../docs/results/activity.md -work activity $(BENCH_FLAGS)
	$(OVERVIEW)

.PHONY: bench-metrics
bench-metrics: bench-program ## compare metrics with Prometheus and VictoriaMetrics, and update docs/results/metrics.md (8 minutes; needs both, and node_exporter)
	cd cluster-tests/bench && ../../bin/holdfast-bench -out ../../docs/results/metrics.md -work metrics $(BENCH_FLAGS)
	$(OVERVIEW)

.PHONY: bench-suggest
bench-suggest: bench-program ## compare autocomplete with Lucene and PostgreSQL, and update docs/results/autocomplete.md (8 minutes; that page says what it needs)
	cd cluster-tests/bench && ../../bin/holdfast-bench -out ../../docs/results/autocomplete.md -work suggest $(BENCH_FLAGS)
	$(OVERVIEW)

.PHONY: bench-against
bench-against: ## compare the speed of the work tree with REV, a git revision or a binary, and print ratios (12 minutes)
	@test -n '$(REV)' || { echo "say what to compare with, as in: make bench-against REV=main" >&2; exit 2; }
	@$(MAKE) --no-print-directory previous FROM='$(REV)'
	cd cluster-tests/bench && go run . -work against -other '$(PREVIOUS)' -rounds 5 -warmup 500ms -duration 3s $(BENCH_FLAGS)

.PHONY: bench-splits
bench-splits: bench-program ## measure ten splits under load, and the default shards against one (8 minutes)
	$(MEASURE) -work splits $(BENCH_FLAGS)
	$(MEASURE) -work shards $(BENCH_FLAGS)

.PHONY: bench-console
bench-console: bench-program ## measure the console on nine nodes with a million sessions and tasks
	$(MEASURE) -work console -shards 9 -flags 10000 $(BENCH_FLAGS)

.PHONY: bench-log
bench-log: ## compare the Raft log on Pebble with BoltDB, by number of shards
	go test -run '^$$' -bench . -benchtime 2s ./storage/raftlog/...
