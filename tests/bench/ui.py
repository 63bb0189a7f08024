#!/usr/bin/env python3
"""Benchmarks of the web UI and the CLI.

    python3 tests/bench/ui.py DAGMAR [BENCHMARK…]

Needs chromium and chromedriver.
"""

import json
import os
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request

DAGMAR = os.path.realpath(sys.argv[1])
STEPS = 100_000
# Records the time at which the document first contains `wanted`.
WATCH = """
const [wanted] = arguments;
window.seen = null;
const look = () => {
  if (window.seen === null && document.body.innerText.includes(wanted)) window.seen = Date.now();
};
window.watch?.disconnect();
window.watch = new MutationObserver(look);
window.watch.observe(document.body, {childList: true, subtree: true, characterData: true});
look();
"""
# Each line carries its timestamp; records how long it took to be displayed.
LAGS = """
window.lags = [];
new MutationObserver((changes) => {
  for (const {addedNodes} of changes) for (const {textContent} of addedNodes) {
    const written = /at (\\d+)$/.exec(textContent);
    if (written) window.lags.push(Date.now() - Number(written[1]));
  }
}).observe(document.querySelector(".logs pre"), {childList: true});
"""


class Browser:
    """One window of a headless Chromium, driven over the WebDriver protocol."""

    def __init__(self):
        with socket.socket() as free:
            free.bind(("127.0.0.1", 0))
            port = free.getsockname()[1]
        self.address = f"http://127.0.0.1:{port}"
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        self.driver = subprocess.Popen(["chromedriver", f"--port={port}"], **quiet)
        until(lambda: socket.create_connection(("127.0.0.1", port)).close() or True)
        flags = ["--headless", "--disable-gpu", "--no-sandbox", "--window-size=1300,900"]
        capabilities = {"alwaysMatch": {"goog:chromeOptions": {"args": flags}}}
        self.session = ""
        session = self.request("/session", {"capabilities": capabilities})
        self.session = f"/session/{session['sessionId']}"

    def request(self, path, message, method="POST"):
        body = json.dumps(message).encode()
        request = urllib.request.Request(self.address + self.session + path, body, method=method)
        request.add_header("content-type", "application/json")
        with urllib.request.urlopen(request, timeout=60) as response:
            return json.load(response)["value"]

    def run(self, script, *arguments):
        return self.request("/execute/sync", {"script": script, "args": list(arguments)})

    def go(self, address):
        self.request("/url", {"url": address})

    def seen(self):
        """The time at which WATCH found its text, in milliseconds."""
        return until(lambda: self.run("return window.seen"))

    def memory(self):
        """The largest memory of its own that a page's process has, in MB."""
        sizes = [0]
        for process in filter(str.isdigit, os.listdir("/proc")):
            try:
                with open(f"/proc/{process}/cmdline") as file:
                    if "--type=renderer" not in file.read():
                        continue
                with open(f"/proc/{process}/smaps_rollup") as file:
                    own = [line for line in file if line.startswith("Private_")]
                sizes.append(sum(int(line.split()[1]) for line in own) / 1000)
            except OSError:
                pass
        return max(sizes)

    def close(self):
        self.request("", {}, "DELETE")
        self.driver.terminate()
        self.driver.wait()


def until(poll, seconds=120):
    deadline = time.time() + seconds
    while True:
        try:
            if found := poll():
                return found
        except OSError:
            pass
        if time.time() > deadline:
            sys.exit(f"timed out after {seconds} s")
        time.sleep(0.01)


def dagmar(*argv):
    subprocess.run([DAGMAR, *argv], check=True, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)


def start_run(text, name):
    with open(f"{name}.yaml", "w") as file:
        file.write(text)
    dagmar("run", f"{name}.yaml", "--detach", "--run-id", name)


def start_ui():
    """`dagmar ui`, and the address that it prints."""
    server = subprocess.Popen([DAGMAR, "ui", "--no-browser"], stdout=subprocess.PIPE,
                              stderr=subprocess.DEVNULL, text=True)
    return server, server.stdout.readline().strip()


def large():
    waits = "until [ -e go%d ]; do sleep 0.005; done; date +%%s%%3N > ended%d"
    steps = [f"  wait{n}: {{command: '{waits % (n, n)}'}}" for n in range(5)]
    steps += [f"  s{n}: {{type: stub, needs: [s{n - 1000}]}}" if n >= 1000 else
              f"  s{n}: {{type: stub}}" for n in range(STEPS)]
    start_run("steps:\n" + "\n".join(steps), "large")
    server, address = start_ui()
    opened, updated = [], []
    browser = Browser()
    for _ in range(5):
        browser.go("about:blank")
        started_at = time.time() * 1000
        browser.go(f"{address}/run/large")
        browser.run(WATCH, "s100")
        opened.append(browser.seen() - started_at)
    for n in range(5):
        time.sleep(1)
        browser.run(WATCH, f"wait{n}\n✓ done")
        open(f"go{n}", "w").close()
        seen = browser.seen()
        with open(f"ended{n}") as file:
            updated.append(seen - int(file.read()))
    print(f"a run of {STEPS} steps on the page, opened: {spread(opened)} ms")
    print(f"  updated after the end of a step: {spread(updated)} ms")
    print(f"  memory of the page: {browser.memory():.0f} MB")
    browser.close()
    server.send_signal(signal.SIGINT)
    server.wait()


def lines():
    command = "for i in $(seq 200); do echo at $(date +%s%3N); sleep 0.02; done"
    command = f"until [ -e talk ]; do sleep 0.01; done; {command}"
    start_run(f"steps: {{talk: {{command: '{command}'}}}}", "talks")
    server, address = start_ui()
    browser = Browser()
    browser.go(f"{address}/run/talks")
    until(lambda: browser.run("return document.querySelector('.logs pre') !== null"))
    browser.run(LAGS)
    open("talk", "w").close()
    until(lambda: browser.run("return window.lags.length") >= 200)
    lags = sorted(browser.run("return window.lags"))
    print(f"a line from its process to the browser: p50 {lags[100]}, p95 {lags[190]} ms")
    browser.close()
    server.send_signal(signal.SIGINT)
    server.wait()


def checksum(data):
    """CRC-32C, as each line of the index has it."""
    crc = 0xFFFFFFFF
    for byte in data:
        crc = TABLE[(crc ^ byte) & 0xFF] ^ (crc >> 8)
    return crc ^ 0xFFFFFFFF


def row(value):
    for _ in range(8):
        value = (value >> 1) ^ (0x82F63B78 if value & 1 else 0)
    return value


TABLE = [row(value) for value in range(256)]


def ls():
    dagmar("run", "--run-id", "one", "--", "true")
    index = ".dagmar/index"
    with open(index, "rb") as file:
        _, first = file.read().splitlines()[0].split(b" ", 1)
    with open(index, "wb") as file:
        for number in range(STEPS):
            text = first.replace(b'"one"', b'"run-%06d"' % number)
            file.write(b"%08x %s\n" % (checksum(text), text))
            os.mkdir(f".dagmar/runs/run-{number:06}")
    print(f"`dagmar ls` over {STEPS} ended runs: {times('ls')} ms")
    print(f"`dagmar ls --state failed`: {times('ls', '--state', 'failed')} ms")


def diagram():
    steps = [f"  s{n}: {{type: stub, needs: [s{n - 40}, s{n - 41 if n % 3 else n - 39}]}}"
             if n > 40 else f"  s{n}: {{type: stub}}" for n in range(2000)]
    with open("picture.yaml", "w") as file:
        file.write("steps:\n" + "\n".join(steps))
    print(f"SVG of 2,000 steps: {times('graph', 'picture.yaml', '-o', 'svg')} ms")


def binary():
    print(f"`dagmar --help`: {times('--help')} ms")
    subprocess.run(["strip", "-o", "stripped", DAGMAR], check=True)
    print(f"the program, stripped: {os.path.getsize('stripped') / 1e6:.1f} MB")


def times(*argv):
    durations = []
    for _ in range(7):
        started_at = time.time()
        dagmar(*argv)
        durations.append((time.time() - started_at) * 1000)
    return spread(durations)


def spread(numbers):
    return f"{statistics.median(numbers):.0f} ({min(numbers):.0f} to {max(numbers):.0f})"


BENCHMARKS = {"large": large, "lines": lines, "ls": ls, "diagram": diagram, "binary": binary}

if __name__ == "__main__":
    for name in sys.argv[2:] or BENCHMARKS:
        with tempfile.TemporaryDirectory() as directory:
            os.chdir(directory)
            BENCHMARKS[name]()
            os.chdir("/")
