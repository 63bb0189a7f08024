"""Connects an engine's program to the runner.

The runner starts `python main.py` with the variables CASE and SIZE, and reads the events `ready`
and `done` from stdout.
"""

import json
import os
import time

CASE = os.environ["CASE"]
CLIENTS = 8

_started_at = time.monotonic()
_cases = {}


def case(*names):
    """Registers a function that takes a size and returns a result, or a result and metrics."""

    def register(function):
        _cases.update(dict.fromkeys(names, function))
        return function

    return register


def main():
    """Runs the requested case. Call it once the engine is ready."""
    _measure(_cases[CASE])


def main_for_command(*command):
    """Replaces `main` for an engine that is a command, whose startup counts as work.

    The command reads CASE and SIZE from its environment, and writes `result.json`.
    """
    import subprocess

    def run(n):
        subprocess.run(command, check=True)
        with open("result.json") as file:
            result = json.load(file)
        if CASE == "edit":
            return edit_result(*result)
        return model_result(result) if CASE.startswith("model") else result

    _measure(run)


def model_result(predictions):
    loads = len({model_id for _, model_id in predictions})
    return sum(y for y, _ in predictions), {"loads": loads}


def edit_result(stamps, constant):
    return len(stamps) + constant, {"ran": sum(stamp > _started_at for stamp in stamps)}


def stream_result(items):
    first = min(items, key=lambda item: item["done_at"])
    first_ms = 1000 * (first["done_at"] - first["yielded_at"])
    return sum(item["x"] for item in items), {"first_ms": round(first_ms)}


def inference_result(rows):
    """The model counts as idle from the first decoding on, and so also while it loads."""
    busy_s = sum(row["busy_until"] - row["busy_from"] for row in rows)
    total_s = max(row["busy_until"] for row in rows) - min(row["decoded_from"] for row in rows)
    return sum(row["x"] for row in rows), {"busy_percent": round(100 * busy_s / total_s)}


def slow_calls_result(calls):
    peaks_kb = {}
    for _, pid, peak_kb in calls:
        peaks_kb[pid] = max(peak_kb, peaks_kb.get(pid, 0))
    return sum(y for y, _, _ in calls), {"steps_mb": sum(peaks_kb.values()) // 1000}


def measure_memory(function):
    """Calls `function`, and reports the peak memory of the engine's largest process."""
    import resource
    from concurrent.futures import ThreadPoolExecutor, wait

    peak_kb = 0
    with ThreadPoolExecutor(1) as thread:
        result = thread.submit(function)
        while not result.done():
            wait([result], timeout=0.5)
            peak_kb = max(peak_kb, *_peaks_below_runner_kb())
    # A local engine may have reached its peak just before it exited.
    peak_kb = max(peak_kb, resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss)
    return result.result(), {"largest_process_mb": peak_kb // 1000}


def _peaks_below_runner_kb():
    """The peak memory of each descendant of the runner, which also adopts the servers."""
    children = {}
    for pid in filter(str.isdigit, os.listdir("/proc")):
        try:
            with open(f"/proc/{pid}/status") as file:
                status = dict(line.split(":", 1) for line in file)
        except OSError:
            continue  # The process has exited.
        children.setdefault(int(status["PPid"]), []).append(status)

    parents = [os.getppid()]
    while parents:
        for status in children.get(parents.pop(), []):
            parents.append(int(status["Pid"]))
            yield int(status.get("VmHWM", "0 kB").split()[0])


def measure_runs(run, n):
    """Calls `run` n times in sequence for latency, then n times concurrently for throughput."""
    from concurrent.futures import ThreadPoolExecutor

    run(0)
    _emit("ready")  # Restarts the clock after the warm-up.

    total = 0
    latencies_ms = []
    for x in range(n):
        start = time.monotonic()
        total += run(x)
        latencies_ms.append(1000 * (time.monotonic() - start))
    latencies_ms.sort()

    start = time.monotonic()
    with ThreadPoolExecutor(CLIENTS) as clients:
        total += sum(clients.map(run, range(n)))
    return total, {
        "runs_per_s": round(n / (time.monotonic() - start), 1),
        "p50_ms": round(latencies_ms[n // 2], 1),
        "p99_ms": round(latencies_ms[(n * 99 - 1) // 100], 1),
    }


def _measure(function):
    _emit("ready")
    result = function(int(os.environ["SIZE"]))
    value, metrics = result if isinstance(result, tuple) else (result, {})
    _emit("done", value=value, metrics=metrics)


def _emit(event, **fields):
    # The newline ends any unfinished line of the engine's output.
    print("\n@@" + json.dumps({"event": event, "time": time.monotonic(), **fields}), flush=True)
