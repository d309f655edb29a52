# The targets, with what follows ## as their help.

GO       ?= go
# The version is asked of git, where there is one, and goes into the binary.
VERSION  ?= $(shell git describe --tags --always --dirty 2>/dev/null || echo dev)
BIN      := bin/forebay
FUZZTIME ?= 30s
CRASHROUNDS ?= 200

# The version of the linter is fixed, so that it says the same on every machine.
STATICCHECK := honnef.co/go/tools/cmd/staticcheck@v0.8.2

PG_BIN := $(wildcard /usr/lib/postgresql/*/bin/initdb) $(shell command -v initdb 2>/dev/null)
# What the tests need and Go does not bring: a database and a pooler, what makes a sync
# fail and a small disk for a test, a browser for the status page, and promtool,
# which comes with Prometheus; a machine with a real systemd for the package. Only
# what is missing is installed.
MISSING := $(if $(strip $(PG_BIN)),,postgresql) \
	$(if $(shell PATH=$$PATH:/usr/sbin:/sbin command -v pgbouncer),,pgbouncer) \
	$(if $(shell PATH=$$PATH:/usr/sbin:/sbin command -v strace),,strace) \
	$(if $(shell PATH=$$PATH:/usr/sbin:/sbin command -v mkfs.ext4),,e2fsprogs) \
	$(if $(shell PATH=$$PATH:/usr/sbin:/sbin command -v ip),,iproute2) \
	$(if $(shell PATH=$$PATH:/usr/sbin:/sbin command -v nft),,nftables) \
	$(if $(shell PATH=$$PATH:/usr/sbin:/sbin command -v exim4),,exim4-daemon-light) \
	$(if $(shell PATH=$$PATH:/usr/sbin:/sbin command -v haproxy),,haproxy) \
	$(if $(shell PATH=$$PATH:/usr/sbin:/sbin command -v nginx),,nginx-light) \
	$(if $(shell command -v chromium),,chromium) \
	$(if $(shell command -v promtool),,prometheus) \
	$(if $(shell command -v curl),,curl) \
	$(if $(shell command -v node),,nodejs) \
	$(if $(shell command -v npm),,npm) \
	$(if $(shell python3 -c 'import requests' 2>&1),python3-requests) \
	$(if $(shell command -v systemd-nspawn),,systemd-container) \
	$(if $(shell command -v mmdebstrap),,mmdebstrap) \
	$(if $(filter compare,$(MAKECMDGOALS)),$(if $(shell command -v redis-server),,redis-server) $(if $(wildcard /usr/lib/rabbitmq/bin/rabbitmq-server),,rabbitmq-server)) \
	$(if $(filter release,$(MAKECMDGOALS)),$(if $(shell command -v qemu-aarch64-static),,qemu-user-static))

# Tests and the binary are compiled alike, so that most of it is done once.
export CGO_ENABLED := 0
export GOFLAGS     := $(shell $(GO) env GOFLAGS 2>/dev/null) -trimpath

.DEFAULT_GOAL := help
.PHONY: help build run test test-code test-package postgres crash mutants race bench compare lint fuzz package image containers release clean deps

help: ## show this help
	@echo 'Usage: make TARGET'
	@awk -F ':.*## ' '/^[a-z]+:.*## / { printf "  %-8s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

build: ## build bin/forebay
	@$(GO) list -m >/dev/null 2>&1 || { echo "This needs Go 1.26 or newer (https://go.dev/dl); here is: $$($(GO) version 2>&1)" >&2; exit 1; }
	@test -e $(BIN) || echo 'Building $(BIN); the first time this takes some minutes.'
	@$(GO) build -ldflags '-s -w -X main.version=$(VERSION)' -o $(BIN) ./appliance/forebay

run: build ## run an appliance on this machine, with an account ready to use; data under ./data
	@exec $(BIN) serve --dev

test: deps build ## run every test
	@$(MAKE) --no-print-directory --keep-going -j2 test-code test-package

# What tests write goes to memory where there is plenty (in KiB): most of it are databases
# that live for seconds. Tests of disks make their own. The binary that they run is the one
# that was just built, out of the way of the package's test, which builds others. All has the
# same names the next time, or no result would count for unchanged code. Servers that tests
# start have users of their own, who read files of the test: hence the umask.
# Some tests of one package: make test-code PKG=./wal RUN='TestOne|TestTwo'
PLENTY := 12000000
PKG    := ./...
RUN    :=
test-code: build
	@set -e; umask 022; in=$${TMPDIR:-/tmp}; \
	if [ "$$(awk '/^MemAvailable/ { print $$2 }' /proc/meminfo)" -gt $(PLENTY) ] && [ "$$(df -k --output=avail /dev/shm | tail -n 1)" -gt $(PLENTY) ]; then in=/dev/shm; fi; \
	dir=$$in/f$$(echo '$(CURDIR)' | cksum | cut -c 1-3); trap 'rm -rf "$$dir"' EXIT; \
	binary=$$dir/forebay-$$(cksum < $(BIN) | cut -d ' ' -f 1); \
	mkdir -p "$$dir"; chmod 755 "$$dir"; cp $(BIN) "$$binary"; \
	TMPDIR=$$dir FOREBAYTEST_BINARY=$$binary $(GO) test -timeout 30m $(if $(RUN),-count 1 -run '^($(RUN))$$') $(PKG)

# The package is tried on a machine of its own. That does one thing after the other and needs
# little of the processors: it goes first, so as not to be the last. The make that it runs has
# no part in the jobs of this one.
test-package: bin/clients/package.json
	@umask 022; said=$$(MAKEFLAGS= nice -n -10 $(GO) -C packaging test -timeout 30m ./test ./clients 2>&1); failed=$$?; echo "$$said"; exit $$failed

# It makes a TypeScript client of the API's description, for the tests in packaging/clients.
bin/clients/package.json: packaging/clients/package.json
	@mkdir -p $(@D) && cp $< $@
	@npm install --prefix $(@D) --silent --no-fund --no-audit --no-package-lock || { rm $@; exit 1; }

# Where a server lies its own user must be able to read.
OTHERS := 13 18
postgres: deps ## run the store's tests on the oldest and the newest PostgreSQL that it is for; needs micromamba
	@set -e; umask 022; for version in $(OTHERS); do \
		dir=$${TMPDIR:-/tmp}/forebay-postgres-$$version; \
		micromamba create --yes --quiet --prefix "$$dir" --override-channels --channel conda-forge postgresql=$$version; \
		"$$dir/bin/postgres" --version; \
		FOREBAY_TEST_POSTGRES=$$dir/bin $(GO) test -count 1 -timeout 20m ./sink/postgres; \
	done

crash: deps ## kill real appliances hundreds of times under load, and repeat as often what is tested with random data
	@FOREBAY_CRASH_ROUNDS=$(CRASHROUNDS) FOREBAY_OPERATIONS_SECONDS=600 $(GO) test -count 1 -run 'Crash|Kill|PowerCut|Operations|Property' -v -timeout 60m ./wal ./appliance/acceptance -rapid.checks 20
	@FOREBAY_LIMITER_SEEDS=$(CRASHROUNDS) $(GO) test -count 1 -timeout 60m ./wal ./raftstate/limiter ./sink/dispatch ./sink/embedded ./sink/postgres -rapid.checks $(CRASHROUNDS)

# Those of one criterion: make mutants RUN=1.3
mutants: deps ## take out what keeps each criterion of the manual, and see its tests fail (15 minutes)
	@umask 022; FOREBAYTEST_MUTANTS=1 $(GO) test -count 1 -v -timeout 90m -run '^TestMutants$$/^$(RUN)' ./appliance

race: deps ## run every test under the race detector
	@CGO_ENABLED=1 $(GO) test -race -timeout 20m ./...

bench: deps build ## measure, each figure beside its baseline (an hour on two cores)
	@$(GO) test -run '^$$' -bench . -benchtime 1x -timeout 120m ./appliance

# A part of it: make compare RUN='Compare/connections=100$$', Compare/killed, Compare/cluster or Compare/receiver
compare: deps ## measure beside Redis Streams, NATS JetStream, RabbitMQ, COPY into PostgreSQL and nginx (6 minutes)
	@mkdir -p bin
	@$(GO) -C packaging build -o ../bin/compare ./compare
	@$(GO) -C packaging build -o ../bin/nats-server github.com/nats-io/nats-server/v2
	@FOREBAY_COMPARE=$(CURDIR)/bin $(GO) test -run '^$$' -bench '$(or $(RUN),Compare)' -benchtime 1x -timeout 60m ./appliance

lint: ## check format, go vet (also as on a Mac), staticcheck
	@files=$$(gofmt -l $$(git ls-files '*.go')); if [ -n "$$files" ]; then echo "gofmt these: $$files" >&2; exit 1; fi
	@$(GO) vet ./...
	@GOOS=darwin $(GO) vet ./appliance/forebay
	@$(GO) run $(STATICCHECK) ./...

fuzz: ## run each fuzz target for FUZZTIME (30s)
	@set -e; grep -rl --include='*_test.go' '^func Fuzz' . | xargs -n1 dirname | sort -u | while read -r dir; do \
		for target in $$(grep -ho '^func Fuzz[A-Za-z0-9_]*' "$$dir"/*_test.go | sed 's/^func //'); do \
			echo "$$dir $$target"; $(GO) test -run '^$$' -fuzz "^$$target\$$" -fuzztime $(FUZZTIME) "$$dir"; \
		done; \
	done

# The package's version sorts by the commit's time, and a commit always gives the
# same package.
export SOURCE_DATE_EPOCH ?= $(shell git log -1 --format=%ct 2>/dev/null || echo 0)
DEB_VERSION ?= 0.1.0+$(shell date -u -d @$(SOURCE_DATE_EPOCH) +%Y%m%d.%H%M%S)
DEB_ARCH    := $(shell $(GO) env GOARCH)

package: build ## build dist/forebay_VERSION_ARCH.deb
	@rm -rf dist/man dist/completion && mkdir -p dist/completion
	@bin/forebay docs man dist/man && gzip -9n dist/man/*.1
	@bin/forebay completion bash > dist/completion/forebay.bash
	@bin/forebay completion zsh > dist/completion/_forebay
	@bin/forebay completion fish > dist/completion/forebay.fish
	@GOARCH= $(GO) -C packaging build -o ../dist/nfpm github.com/goreleaser/nfpm/v2/cmd/nfpm
	@said=$$(BINARY=$(BIN) VERSION=$(DEB_VERSION) ARCH=$(DEB_ARCH) dist/nfpm package --config packaging/nfpm.yaml --packager deb --target dist/ 2>&1) || { echo "$$said" >&2; exit 1; }; \
	echo "$$said" | grep -v '^using'

# What stands beside the binary: its time is the commit's, so that the same commit gives the same bytes.
RELEASE := dist/release/forebay_$(DEB_VERSION)

containers: deps image ## follow the manual's page on containers on a machine with Docker: the image, Compose
	@umask 022; FOREBAYTEST_CONTAINERS=1 $(GO) -C packaging test -count 1 -v -timeout 30m -run TestContainers ./test

image: build ## build dist/forebay-image.tar, for podman load or docker load
	@mkdir -p dist/image && cp packaging/forebay.yaml dist/image
	@GOARCH= $(GO) -C packaging build -o ../dist/make-release ./release
	@cd packaging && ../dist/make-release licences ../$(BIN) > ../dist/image/LICENCES
	@dist/make-release image $(BIN) dist/image $(VERSION) dist/forebay-image.tar

release: deps build ## build all that is published, for amd64 and arm64: archives, packages, images, contents, checksums; and try it
	@rm -rf dist/release && mkdir -p dist/release
	@set -e; umask 022; for arch in amd64 arm64; do \
		$(MAKE) --no-print-directory BIN=dist/$$arch/forebay GOARCH=$$arch build image package DEB_ARCH=$$arch; \
		mv dist/forebay-image.tar $(RELEASE)_$${arch}_image.tar; mv dist/forebay_*_$$arch.deb dist/release; \
		dist/make-release sbom dist/$$arch/forebay $(VERSION) > $(RELEASE)_$$arch.spdx.json; \
		FOREBAYTEST_IMAGE=$(CURDIR)/$(RELEASE)_$${arch}_image.tar GOARCH= $(GO) -C packaging test -count 1 -run TestImage ./test; \
		cp dist/image/LICENCES packaging/forebay.yaml dist/$$arch; \
		tar --sort=name --mtime=@$(SOURCE_DATE_EPOCH) --owner=0 --group=0 --numeric-owner --mode=a+rX,u+w,go-w \
			--transform="s,^$$arch,forebay," -C dist -c $$arch | gzip -9n > $(RELEASE)_$$arch.tar.gz; \
	done
	@cd dist/release && sha256sum * > SHA256SUMS && ls -sh

clean: ## remove what was built; the data under ./data stays
	@rm -rf bin dist

deps: ## install what the tests need (PostgreSQL, strace, e2fsprogs, iproute2, nftables, HAProxy, nginx, curl, Node.js, Python with requests, Chromium, promtool, systemd-nspawn), if it is missing
ifneq ($(strip $(MISSING)),)
	@set -e; as=; \
	if [ "$$(id -u)" -ne 0 ]; then \
		command -v sudo >/dev/null || { echo 'make deps: install these packages as root: $(strip $(MISSING))' >&2; exit 1; }; \
		as=sudo; \
	fi; \
	command -v apt-get >/dev/null || { echo 'make deps: apt-get is missing, and so are these packages: $(strip $(MISSING))' >&2; exit 1; }; \
	echo 'make deps: installing $(strip $(MISSING))' >&2; \
	install="$$as env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends $(strip $(MISSING))"; \
	$$install >/dev/null 2>&1 || { $$as apt-get update -qq && $$install >/dev/null; }
endif
