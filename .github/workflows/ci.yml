name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  check:
    name: ${{ matrix.run }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - {run: lint docs, minutes: 15}
          - {run: clippy, minutes: 30}
          - {run: readme tests, minutes: 60}
          - {run: system, minutes: 45}
          - {run: python, minutes: 45}
          - {run: ecosystem, minutes: 30}
          - {run: web, minutes: 45}
    runs-on: ubuntu-latest
    timeout-minutes: ${{ matrix.minutes }}
    container:
      image: rust:1-bookworm
      # System tests create namespaces, mounts and cgroups, and start a container engine under /tmp.
      options: --privileged --init --cgroupns host --volume /tmp
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
        with:
          cache-key: ${{ matrix.run }}
      - run: .ci/run ${{ matrix.run }}
