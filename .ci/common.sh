# Shared by .ci/run and .ci/extended: steps, and the installation of tools.
#
# Tools from language registries go into a temporary directory. System packages are installed only
# if CI is set; otherwise the test that needs one names it.

cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
# Steps that run as another user find their programs here.
chmod 755 "$scratch"
# A single build gains nothing from incremental compilation.
if [ -n "${CI:-}" ]; then export CARGO_INCREMENTAL=0; fi
# Long unit tests try only a few of their cases without this.
export DAGMAR_TEST_SIZE=full

ZENSICAL=zensical==0.1.6

fail() {
  printf '\n%s: %s\n' "$0" "$1" >&2
  exit 1
}

# step NAME COMMAND…
step() {
  local name=$1 started=$SECONDS status
  shift
  printf '\n== %s\n' "$name"
  # In a subshell, so that the first failing command ends the step.
  set +e
  (set -e; "$@") </dev/null 2>&1 | tee -a "$scratch/output"
  status=${PIPESTATUS[0]}
  set -e
  [ "$status" = 0 ] || fail "$name failed after $((SECONDS - started)) s: $*"
  printf -- '-- %s: %d s\n' "$name" $((SECONDS - started)) | tee -a "$scratch/times"
}

print_summary() {
  printf '\n== results\n'
  cat "$scratch/times"
  grep -E '^(test result:|     Running |   Doc-tests |-- .* seeds |-- SKIPPED|=+ [0-9]+ passed)' \
    "$scratch/output" || true
  printf '\nall checks passed in %d s\n' "$SECONDS"
}

without_git_identity() { GIT_CONFIG_GLOBAL=/dev/null GIT_CONFIG_SYSTEM=/dev/null "$@"; }

has() { command -v "$1" >/dev/null; }

# apt_install PROGRAM:PACKAGE… installs the packages of missing programs.
apt_install() {
  local tool missing=()
  for tool; do has "${tool%:*}" || missing+=("${tool#*:}"); done
  if [ ${#missing[@]} != 0 ] && [ -n "${CI:-}" ] && has apt-get; then
    apt-get update
    DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends "${missing[@]}"
  fi
}

install_compilers() {
  apt_install cc:gcc cc:libc6-dev
  has cc || fail 'no C compiler; install gcc'
  has cargo || fail 'no cargo; install Rust from https://rustup.rs'
  if [ -n "${CI:-}" ]; then
    # Packages must run on machines without zlib.
    export LIBZ_SYS_STATIC=1
  fi
}

install_rust_components() {
  local component
  for component in fmt:rustfmt clippy:clippy; do
    cargo "${component%:*}" --version >/dev/null 2>&1 || rustup component add "${component#*:}"
  done
}

install_linters() {
  if has actionlint && has buf && has typos && has cargo-deny; then return; fi
  has micromamba || fail 'install actionlint, buf, typos and cargo-deny, or micromamba to fetch them'
  micromamba create --yes --quiet --prefix "$scratch/linters" --channel conda-forge \
    actionlint=1.7.12 buf=1.66.0 typos=1.47.0 cargo-deny=0.19.0
  PATH=$PATH:$scratch/linters/bin
}

# Debian ships the venv module separately.
install_venv() { python3 -c 'import ensurepip' 2>/dev/null || apt_install ensurepip:python3-venv; }

install_s3_server() {
  if [ -n "${DAGMAR_S3:-}" ] || has gofakes3; then return; fi
  apt_install go:golang-go
  GOBIN=$scratch/s3 go install github.com/johannesboyne/gofakes3/cmd/gofakes3@v1.2.0
  export DAGMAR_S3=$scratch/s3/gofakes3
}

# conda_install PROGRAM PACKAGE installs a missing program from conda-forge.
conda_install() {
  local program=$1 package=$2
  if has "$program"; then return; fi
  has micromamba || fail "install $program, or micromamba to fetch it"
  micromamba create --yes --quiet --prefix "$scratch/$program" --channel conda-forge "$package"
  PATH=$PATH:$scratch/$program/bin
}

install_minio() { conda_install minio minio-server; }

install_uv() {
  if has uv; then return; fi
  python3 -m venv "$scratch/uv"
  "$scratch/uv/bin/pip" install --quiet uv
  mkdir "$scratch/uv/program"
  ln -s "$scratch/uv/bin/uv" "$scratch/uv/program/uv"
  PATH=$PATH:$scratch/uv/program
}

install_apptainer() {
  if has apptainer || ! has micromamba; then return; fi
  micromamba create --yes --quiet --prefix "$scratch/apptainer" --channel conda-forge apptainer=1.4.5
  PATH=$PATH:$scratch/apptainer/bin
}

# What the checks of .ci/run need.
install_basic_test_tools() {
  apt_install git:git strace:strace ip:iproute2 curl:curl sqlite3:sqlite3 chromium:chromium \
    npm:npm make:make dockerd:docker.io valgrind:valgrind
  install_venv
  install_s3_server
  install_uv
}

install_system_test_tools() {
  install_basic_test_tools
  apt_install psql:postgresql systemd-analyze:systemd promtool:prometheus go:golang-go nginx:nginx
  apt_install podman:podman runc:runc catatonit:catatonit docker-registry:docker-registry
  install_apptainer
  if [ -z "${DAGMAR_AZURITE:-}" ] && ! command -v azurite-blob >/dev/null; then
    npm install --silent --ignore-scripts --prefix "$scratch/azurite" azurite@3.35.0
    export DAGMAR_AZURITE=$scratch/azurite/node_modules/.bin/azurite-blob
  fi
  # For oidc-provider, which the tests of the web UI use too.
  [ -d web/node_modules/oidc-provider ] || npm ci --silent --prefix web
  if [ -z "${DAGMAR_PYTHON:-}" ]; then
    python3 -m venv "$scratch/python"
    "$scratch/python/bin/pip" install --quiet grpcio grpcio-tools grpcio-reflection mlflow \
      'moto[server]'
    export DAGMAR_PYTHON=$scratch/python/bin/python
  fi
  if [ -z "${DAGMAR_ARGO_VALIDATE:-}" ]; then
    go -C tests/system/argo/validate build -o "$scratch/argo-validate" .
    export DAGMAR_ARGO_VALIDATE=$scratch/argo-validate
  fi
}

# system_tests FILTER… leaves out the tests that DAGMAR_SKIP names, and says so.
system_tests() {
  local name skipped=()
  for name in ${DAGMAR_SKIP:-}; do
    printf -- '-- SKIPPED: %s\n' "$name"
    skipped+=(--skip "$name")
  done
  without_git_identity cargo test --locked --workspace --test system -- "$@" "${skipped[@]}"
}

# `--workspace` selects the same features as every other build, so dependencies are reused.
optimized_test() {
  cargo test --config .ci/optimized.toml --locked --workspace "$@" | tee "$scratch/tests"
  grep -q '^test result: ok. [1-9]' "$scratch/tests" || fail "no test matches: $*"
}
