name: Set up
description: Installs what the scripts in .ci cannot get from Debian, in a container of the rust image.
inputs:
  cache-key:
    description: Names the cache of compiled dependencies. Nightly jobs have none, so that they do not evict those of CI.
    default: ""
runs:
  using: composite
  steps:
    - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      shell: bash
    - uses: actions/setup-go@v5
      with:
        go-version: stable
        cache: false
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
    - uses: Swatinem/rust-cache@v2
      if: inputs.cache-key != ''
      with:
        key: ${{ inputs.cache-key }}
    - name: Leave out the tests that need cgroups of version 1, if the runner has none
      run: |
        tests=(
          cgroups_of_version_1_enforce_limits
          a_namespace_cannot_use_up_the_processes_of_its_host
          the_cpu_weight_of_a_namespace_follows_its_requests_and_cannot_be_evaded
        )
        [ -d /sys/fs/cgroup/pids ] || echo "DAGMAR_SKIP=${tests[*]}" >>"$GITHUB_ENV"
      shell: bash
