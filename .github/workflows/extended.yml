name: Extended

on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  suite:
    name: ${{ matrix.run }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - {run: system, minutes: 120}
          - {run: web, minutes: 60}
          - {run: ecosystem, minutes: 120}
          - {run: matrix, minutes: 60}
          - {run: production, minutes: 240}
          - {run: simulation, minutes: 120}
          - {run: models, minutes: 60}
          - {run: cache, minutes: 60}
          - {run: programs, minutes: 90}
          - {run: kills, minutes: 45}
          - {run: outages, minutes: 60}
          - {run: failover, minutes: 60}
          - {run: cgroup-v2, minutes: 90}
          - {run: linearizability, minutes: 60}
          - {run: every-bit, minutes: 60}
          - {run: fuzz, minutes: 90}
          - {run: mutants, minutes: 120}
          - {run: bench, minutes: 60}
          - {run: python, minutes: 120}
          - {run: deploy, minutes: 330}
          - {run: aarch64, minutes: 120}
    runs-on: ubuntu-latest
    timeout-minutes: ${{ matrix.minutes }}
    container:
      image: rust:1-bookworm
      options: --privileged --init --cgroupns host --volume /tmp
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
      - run: .ci/extended ${{ matrix.run }}

  # Not in .ci/run: a new advisory should not fail an unrelated change.
  advisories:
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          command: check advisories
