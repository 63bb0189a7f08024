"""Runs pipelines in the current directory, and checks them with MLflow's client.

scenarios.py MLFLOW_URL CLUSTER DAGMAR [SCENARIO...]
"""

import http.client
import http.server
import shutil
import subprocess
import sys
import threading
from pathlib import Path

import mlflow

URL, CLUSTER, DAGMAR, *SELECTED = sys.argv[1:]
ON_CLUSTER = ("--on", CLUSTER)
mlflow.set_tracking_uri(URL)
client = mlflow.MlflowClient()

TRAINING = f"""
python: {sys.executable}
parameters: {{items: [0, 1]}}
steps:
  prepare: {{command: "{sys.executable} -c 'import steps; steps.prepare()'"}}
  each:
    needs: [prepare]
    type: map
    iterate_on: items
    iterate_as: item
    branch:
      steps:
        fit: {{command_type: python, command: steps.fit, warm: [mlflow]}}
"""

FLAKY = f"""
python: {sys.executable}
steps:
  flaky: {{command_type: python, command: steps.flaky, retry: 2}}
"""

SHELL = """
steps:
  a:
    command: |
      echo loss=$DAGMAR_ATTEMPT >> "$DAGMAR_METRICS"
      echo "run $MLFLOW_RUN_ID"
      test $DAGMAR_ATTEMPT -gt 1
"""


class Proxy(http.server.BaseHTTPRequestHandler):
    """Stands in front of MLflow, and fails on demand."""

    is_down = False
    #: If it is a set, the first response to each write is lost.
    seen_writes = None

    def forward(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        # MLflow's client sends an empty file in this way.
        if self.headers["Transfer-Encoding"] == "chunked":
            body = self.rfile.read(len(b"0\r\n\r\n"))
        if self.path == "/recover":
            Proxy.is_down = False
            return self.reply(200)
        if Proxy.is_down:
            return self.reply(503)

        server = http.client.HTTPConnection(URL.removeprefix("http://"))
        server.request(self.command, self.path, body, dict(self.headers))
        response = server.getresponse()
        is_write = self.command != "GET" and not self.path.endswith("/search")
        seen = Proxy.seen_writes
        if is_write and seen is not None and (self.path, body) not in seen:
            seen.add((self.path, body))
            return self.reply(503)
        return self.reply(response.status, response.read())

    def reply(self, status, body=b""):
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass

    do_GET = do_POST = do_PUT = do_PATCH = forward


def dagmar(*arguments, succeeds=True):
    done = subprocess.run([DAGMAR, *arguments], capture_output=True, text=True, check=False)
    assert succeeds in (None, done.returncode == 0), done.stdout + done.stderr
    return done


def configure(pipeline, tracker):
    Path("pipeline.yaml").write_text(pipeline)
    Path("tracker.yaml").write_text(f"experiment_tracker: {{type: mlflow, {tracker}}}")


def start(name, *options, succeeds=True):
    tag = f"it's a \\ {name}"
    dagmar("run", "--run-id", name, "--tag", tag, "-c", "tracker.yaml", *options, succeeds=succeeds)


def generations(name):
    """The runs in an experiment without nested ones, oldest first. Checks their links."""
    experiment = client.get_experiment_by_name(f"it's a \\ {name}").experiment_id
    runs = [run for run in client.search_runs([experiment]) if run.info.run_name != "fold"]
    runs.reverse()
    ids = [run.info.run_id for run in runs]
    assert [run.data.tags.get("dagmar.previous_run") for run in runs] == [None, *ids[:-1]]
    assert [run.data.tags.get("dagmar.superseded_by") for run in runs] == [*ids[1:], None]
    return runs


def latest_after_failure(name, failures=1):
    runs = generations(name)
    expect([run.info.status for run in runs], ["FAILED"] * failures + ["FINISHED"])
    return client.get_run(runs[-1].info.run_id)


def metrics(run):
    """The values of each metric in the order of their steps, by its original name."""
    series = {}
    for key in run.data.metrics:
        points = client.get_metric_history(run.info.run_id, key)
        name = run.data.tags.get(f"dagmar.name.{key}", key)
        ordered = sorted(points, key=lambda point: point.step)
        series[name] = " ".join(f"{point.value + 0.0:.2g}" for point in ordered)
    return series


def expect(actual, expected):
    assert actual == expected, f"\n{actual}\n{expected}"


def check_training(name, failures=1):
    run = latest_after_failure(name, failures)
    expected_metrics = {
        "rows": "1.5 1.8e+308 nan 0 7",
        "curve": "nan -1.8e+308 2",
        "recall>0.5": "1",
        "recall<0.5": "2",
        "हानि": "3",
        "score": "0.5 0.5",
        "each.0.fit/loss": "0.2",
        "each.1.fit/loss": "0.2",
    }
    expect(metrics(run), expected_metrics)
    texts = {"source": "é" * 6000, "note_0": "x" * 6000, "note_0.part2": "x"}
    expect(run.data.params, {"rate0": "low", "rate1": "low", **texts})
    expect([run.data.tags.get(key) for key in ("owner", "stale")], ["o'brien", None])
    expect([file.path for file in client.list_artifacts(run.info.run_id)], ["a b", "empty"])
    expect(run.data.tags.get("dagmar.overwritten"), "empty")
    expect(len(run.outputs.model_outputs), 1)
    expect(len(client.search_logged_models([run.info.experiment_id])), failures + 1)
    children = f"tags.mlflow.parentRunId = '{run.info.run_id}'"
    expect(len(client.search_runs([run.info.experiment_id], children)), 1)


def deliver_with_lost_responses(name):
    Proxy.seen_writes = set()
    for _ in range(50):
        if dagmar("deliver", name, succeeds=None).returncode == 0:
            break
    Proxy.seen_writes = None
    dagmar("deliver", name)


def a_retry_keeps_only_what_kept_steps_logged():
    configure(TRAINING, f"server_url: '{PROXY}'")
    start("retried", succeeds=False)
    dagmar("retry", "retried")
    check_training("retried")

    # The claim of a discarded attempt makes the next delivery start from an empty run.
    latest = generations("retried")[-1].info.run_id
    client.set_tag(latest, "mlflow.dagmar.discarded", "0.1.1 0")
    client.delete_tag(latest, "dagmar.uid")
    deliver_with_lost_responses("retried")
    check_training("retried", failures=2)


def a_run_that_is_sent_to_a_cluster_continues():
    configure(TRAINING, f"server_url: '{URL}'")
    start("sent", succeeds=False)
    dagmar("send", "sent", CLUSTER)
    dagmar("wait", "sent", *ON_CLUSTER)
    dagmar("deliver", "sent", *ON_CLUSTER)
    check_training("sent")


def a_step_logs_after_an_outage_and_is_repeated_in_its_run():
    configure(FLAKY, f"server_url: '{PROXY}'")
    Proxy.is_down = True
    start("flaky")
    dagmar("deliver", "flaky")
    expect(metrics(latest_after_failure("flaky")), {"own": "0.2"})


def a_run_that_never_saw_the_server_catches_up():
    configure(SHELL, f"server_url: '{PROXY}'")
    Proxy.is_down = True
    start("offline", succeeds=False)
    dagmar("retry", "offline")
    Proxy.is_down = False
    deliver_with_lost_responses("offline")
    [run] = generations("offline")
    expect((run.info.status, metrics(run)), ("FINISHED", {"loss": "2"}))


def a_deployed_pipeline_uses_a_named_tracker():
    configure("name: nightly" + SHELL, "name: lab")
    dagmar("deploy", "-c", "tracker.yaml", *ON_CLUSTER)
    options = ["--run-id", "named", "--tag", "it's a \\ named", *ON_CLUSTER]
    dagmar("run", "nightly", *options, succeeds=False)
    experiment = generations("named")[0].info.experiment_id
    client.rename_experiment(experiment, "it's a \\ renamed")
    dagmar("retry", "named", *ON_CLUSTER)
    dagmar("deliver", "named", *ON_CLUSTER)
    run = latest_after_failure("renamed")
    expect(metrics(run), {"loss": "2"})
    assert run.info.run_id in dagmar("logs", "named/a", *ON_CLUSTER).stdout


proxy = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Proxy)
threading.Thread(target=proxy.serve_forever, daemon=True).start()
PROXY = f"http://127.0.0.1:{proxy.server_port}"
shutil.copy(Path(__file__).with_name("steps.py"), ".")

for scenario in (
    a_retry_keeps_only_what_kept_steps_logged,
    a_run_that_is_sent_to_a_cluster_continues,
    a_step_logs_after_an_outage_and_is_repeated_in_its_run,
    a_run_that_never_saw_the_server_catches_up,
    a_deployed_pipeline_uses_a_named_tracker,
):
    if not SELECTED or scenario.__name__ in SELECTED:
        scenario()
