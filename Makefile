# Firn's build and test commands. `make` or `make help` lists them.

export PATH := $(PATH):$(shell go env GOPATH)/bin
REVISION = $(shell git rev-parse --short=12 HEAD 2>/dev/null)
.DEFAULT_GOAL := help
.PHONY: help build build-ucx check test test-system test-long stress sim fuzz mutants bench fs-suites fs-bench images demo prometheus deb release proto fmt

help: ## Show this list
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/^([a-z-]+):.*## /\1\t/' | expand -t 17

build: ## Build ./firn
	go build -ldflags "-X main.revision=$(REVISION)" -o firn ./cmd/firn

build-ucx: build ## Also build ./firn-ucx, which --rdma needs; see docs/reference/rdma.md
	CGO_ENABLED=1 go build -tags ucx -o firn-ucx ./cmd/firn-ucx

# ONLY=part,part, RUN=regexp and SHARD=1/3 choose among a target's tests; see docs/internals/testing.md.
TESTS = @go run ./test/run -only '$(ONLY)' -run '$(value RUN)' -shard '$(SHARD)'

check: ## Format, vet and the units that a change affects: what to run before a commit
	$(TESTS) check

test: ## All units, and the whole path with real processes and clients: 10 minutes, without root
	$(TESTS) test

test-system: ## All end-to-end tests, test/life, the guests and 50 seeds: 75 minutes, as root
	$(TESTS) system

test-long: ## Everything, with longer loads, fresh seeds, fuzzing and the mutants: hours, as root
	$(TESTS) long

stress: ## Repeat RUN=regexp COUNT=20 times, with busy processors and delayed syncs
	$(TESTS) -count $(or $(COUNT),20) -slow-syncs=$(or $(SLOW_SYNCS),true) stress

.PHONY: test-kubernetes
test-kubernetes: ## The chart and the driver on a real Kubernetes, as root; ONLY=regexp; see docs/internals/kubernetes-lab.md
	go run ./test/run -only tools -kubelab system
	$(if $(ONLY)$(KEEP),,CGO_ENABLED=0 go test -tags suites -count=1 -timeout 0 ./test/kubernetes)
	go -C test/kubelab test -tags suites -v -timeout 0 -run '$(value ONLY)' $(if $(KEEP),-keep)

sim: ## The whole-cluster simulation; `make sim SEED=n` replays one seed
	if [ -n "$(SEED)" ]; then go test ./test/sim -run "TestSeed$$" -seed $(SEED) -v; else go run ./test/run -only sim system; fi

mutants: ## Break promises of the storage on purpose, one at a time: the tests must find each
	CGO_ENABLED=0 go run ./test/mutants $(ONLY)

fuzz: ## Every fuzz target, a million inputs each
	go run ./test/run -only fuzz -fuzzruns 1000000 long

bench: ## Measure side by side with nbdkit and qemu-nbd; see docs/reference/benchmarks.md
	go run ./bench

fs-suites: ## Run pjdfstest and xfstests on `firn fs`: PJDFSTEST=dir XFSTESTS=dir; see docs/reference/files.md
	go test -tags system,suites ./test/guest -v -count=1 -timeout 0 -parallel 4 -run 'TestFileSuites/$(ONLY)' \
		-pjdfstest "$(abspath $(PJDFSTEST))" -xfstests "$(abspath $(XFSTESTS))" -generic "$(GENERIC)"

fs-bench: ## Measure `firn fs` beside the stock NFS server, with FILES=n small files; see docs/reference/benchmarks.md
	go test -tags system,suites ./test/guest -v -count=1 -timeout 0 -run TestFileSpeed -files $(or $(FILES),10000)

.PHONY: test-proxmox
test-proxmox: ## Test the plugin with Proxmox's own storage code: PVE=dir; see docs/reference/proxmox.md
	go run ./test/run -only tools system
	go test -tags system,suites ./test/guest -v -count=1 -timeout 0 -run 'TestProxmox/$(ONLY)' -pve "$(abspath $(PVE))"

# Builds static programs in $(IMAGES)/dist. Each image contains only its programs from there.
IMAGES = .
images: export CGO_ENABLED = 0
images: export DOCKER_BUILDKIT = 0
images: ## Build the images of docker-compose.yml; needs no registry
	mkdir -p "$(IMAGES)/dist/empty"
	go build -ldflags "-s -w -X main.revision=$(REVISION)" -o "$(IMAGES)/dist/" ./cmd/firn
	go build -ldflags "-s -w" -o "$(IMAGES)/dist/" ./deploy/etcd ./deploy/probe
	GOBIN="$$(cd "$(IMAGES)" && pwd)/dist" go install -ldflags "-s -w" github.com/versity/versitygw/cmd/versitygw@v1.8.0
	docker build --file Dockerfile --target etcd --tag "$${FIRN_ETCD_IMAGE:-firn-etcd}" "$(IMAGES)"
	docker build --file Dockerfile --target s3 --tag "$${FIRN_S3_IMAGE:-firn-s3}" "$(IMAGES)"
	docker build --file Dockerfile --target firn --tag "$${FIRN_IMAGE:-firn}" "$(IMAGES)"

COMPOSE ?= docker-compose
demo: images ## Start docker-compose.yml, and open its console in a browser
	$(COMPOSE) up -d
	@link=$$($(COMPOSE) exec -T gateway /firn console) && echo "$$link" && \
		if [ -n "$$DISPLAY$$WAYLAND_DISPLAY" ]; then xdg-open "$$link" >/dev/null 2>&1 & fi

# docker-compose pulls the image of this name, unless it is here already.
PROMETHEUS = $(IMAGES)/dist/prometheus
prometheus: export DOCKER_BUILDKIT = 0
prometheus: ## Build the image of Prometheus from Debian's package, where no registry is reachable
	mkdir -p "$(PROMETHEUS)/root/bin" "$(PROMETHEUS)/data"
	cp "$$(command -v prometheus)" "$$(command -v promtool)" "$(PROMETHEUS)/root/bin/"
	ldd "$(PROMETHEUS)/root/bin/prometheus" "$(PROMETHEUS)/root/bin/promtool" | sed -nE 's|.*[[:space:]](/[^ ]+) \(0x.*|\1|p' | sort -u | \
		xargs cp --parents --dereference --target-directory="$(PROMETHEUS)/root"
	cp --recursive --parents --dereference /usr/share/prometheus "$(PROMETHEUS)/root" # its pages
	rm -rf "$(PROMETHEUS)/root/usr/share/prometheus/web/static/moment-timezone/data" # 200 MB that they do not use
	docker build --file deploy/prometheus/Dockerfile --tag "$${FIRN_PROMETHEUS_IMAGE:-prom/prometheus:v2.42.0}" "$(PROMETHEUS)"

deb: ## Build a Debian package for this machine, in dist/release
	deploy/release dist/release "$$(go env GOHOSTARCH)"

release: ## Build static programs and Debian packages for amd64 and arm64, in dist/release
	deploy/release dist/release amd64 arm64

proto: ## Generate the admin API's code
	go install google.golang.org/protobuf/cmd/protoc-gen-go@v1.36.12
	go install google.golang.org/grpc/cmd/protoc-gen-go-grpc@v1.6.2
	go install github.com/grpc-ecosystem/grpc-gateway/v2/protoc-gen-grpc-gateway@v2.29.0
	go generate ./api ./web/rest/...

fmt: ## Format the source
	gofmt -w $$(git ls-files '*.go' | grep -v '\.pb\.go$$')
