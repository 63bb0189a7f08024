#!/usr/bin/env bash
# The wait between two steps on a cluster whose project has 2,000 files, beside one with 1 file.
# Usage: tests/bench/warm-project.sh DAGMAR
set -euo pipefail
dagmar=$(realpath "$1")
workdir=$(mktemp -d)
trap 'cd /; "$dagmar" dev stop --data "$workdir/dev" >/dev/null; rm -rf "$workdir"' EXIT
mkdir "$workdir/small" "$workdir/large"
{
  printf 'start_at: s0\nsteps:\n'
  for step in {0..9}; do echo "  s$step: {command: sleep 0.3, next: s$((step + 1))}"; done
  echo '  s10: {command: sleep 0.3}'
} | tee "$workdir/small/pipeline.yaml" >"$workdir/large/pipeline.yaml"
for file in {1..2000}; do
  mkdir -p "$workdir/large/$((file % 50))"
  head -c 2000 /dev/urandom >"$workdir/large/$((file % 50))/$file"
done

waits() {
  cd "$workdir/$1"
  "$dagmar" run -q >/dev/null 2>&1
  "$dagmar" show @latest -o json | python3 -c '
import datetime, json, sys
time = datetime.datetime.fromisoformat
last = [step["attempts"][-1] for step in json.load(sys.stdin)["steps"].values()]
pairs = zip(last, last[1:])
waits = [time(b["start_time"]) - time(a["end_time"]) for a, b in pairs]
millis = sorted(wait.total_seconds() * 1000 for wait in waits)
print(f"median {millis[len(millis) // 2]:.1f} ms, longest {millis[-1]:.1f} ms")'
}

"$dagmar" dev --detach --data "$workdir/dev" >/dev/null
eval "$("$dagmar" dev env --data "$workdir/dev")"
for round in 1 2 3; do
  echo "1 file: $(waits small); 2,000 files: $(waits large)"
done
