# `.ci/run` for each change, and `make test-long` every night or on request.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 300
    # The tests install Debian 12's packages as root. They mount file systems and start dockerd,
    # which needs the privileges, and kill processes whose children an init has to reap.
    container:
      image: debian:12
      options: --privileged --init
    steps:
      - name: Install what the checkout and the race detector need
        run: |
          apt-get update
          apt-get install -y --no-install-recommends ca-certificates git make gcc libc6-dev
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the tests of upgrades build older releases
          persist-credentials: false
      - uses: actions/setup-go@v5
        with:
          go-version-file: go.mod
      - name: Test
        if: github.event_name == 'push' || github.event_name == 'pull_request'
        run: .ci/run
      - name: Test everything, in its long variants
        if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
        run: make test-long
