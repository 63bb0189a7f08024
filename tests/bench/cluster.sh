#!/usr/bin/env bash
# Benchmarks of a cluster on this machine. Usage: tests/bench/cluster.sh
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
cargo build --release --workspace --example cluster --bins
built=${CARGO_TARGET_DIR:-$PWD/target}/release
workdir=$(mktemp -d)
trap 'stop dev; stop three; rm -rf "$workdir"' EXIT

stop() {
  "$built/dagmar" dev stop --data "$workdir/$1" >/dev/null 2>&1 || true
}

echo '== from nothing to a finished step'
time "$built/dagmar" dev --detach --data "$workdir/dev"
sleep 5
pid=$(python3 -c 'import json, sys; print(json.load(sys.stdin)["coordinators"][0]["pid"])' \
  <"$workdir/dev/cluster.json")
grep VmRSS "/proc/$pid/status"

for benchmark in 'noop 200000' 'true 10000'; do
  echo "== $benchmark"
  # Splits into two arguments.
  # shellcheck disable=SC2086
  "$built/examples/cluster" "$workdir/dev/cluster.json" $benchmark
done

stop dev
echo '== three coordinators and four workers'
"$built/dagmar" dev --nodes 3 --workers 4 --detach --data "$workdir/three"
for benchmark in 'noop 200000' 'noop 1000000' 'chain 1000' 'graph 1000000'; do
  echo "== $benchmark"
  # shellcheck disable=SC2086
  "$built/examples/cluster" "$workdir/three/cluster.json" $benchmark
done
