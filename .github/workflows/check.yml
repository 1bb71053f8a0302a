# Runs lint and the short stage of the tests for each change, and either stage for other workflows. The Makefile has all steps, so
# that they also run without GitHub. Each target has its own job, because a runner's disk is too small for all of them.
name: Check

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
    inputs:
      stage:
        description: The stage of the tests, short or long
        type: string
        default: short

permissions:
  contents: read

concurrency:
  group: check-${{ github.workflow }}-${{ github.ref }}-${{ inputs.stage }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  CARGO_INCREMENTAL: "0"
  CHECK_MIR: "1"
  STAGE: ${{ inputs.stage || 'short' }}

jobs:
  make:
    name: make ${{ matrix.target }}
    strategy:
      fail-fast: false
      matrix:
        target: >-
          ${{ fromJSON(
          inputs.stage != 'long' && '["lint", "test", "test-system", "k8s-test"]' ||
          inputs.stage == 'long' && '["test", "test-system", "k8s-test", "test-debug", "test-cargo", "test-install", "test-image", "lint-docs"]'
          ) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    # The tests unpack packages of Debian, create namespaces and load kernel modules.
    container:
      image: rust:1.95-bookworm
      # Kubelets need controllers below the top control group. A container's own top group has processes, and cannot pass them on.
      options: --privileged --init --cgroupns=host
      volumes:
        - /lib/modules:/lib/modules:ro
        - /usr:/runner/usr
    steps:
      - uses: actions/checkout@v5
        with:
          # The tests build the last release from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Prepare the container
        run: |
          git config --global --add safe.directory "$PWD"
          rustup component add clippy rustfmt
          make tools TOOLS="modprobe:kmod sysctl:procps"
      - run: .github/free-disk.sh /runner/usr ${{ matrix.target }}
      - run: make ${{ matrix.target }} BUILD=release
