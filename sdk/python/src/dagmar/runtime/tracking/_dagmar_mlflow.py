"""Records which attempt logs what to the MLflow run of a pipeline, so that a retry can keep it.

Before an entry is logged, its fingerprint is added to a tag of that run: the entry is *claimed*.
`common/integrations/src/mlflow/claims.rs` reads these tags, and must compute equal fingerprints.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import inspect
import json
import math
import os
import posixpath
import struct
import sys
import threading
import time
from collections.abc import Iterable, Iterator
from typing import Any

_RUN = "MLFLOW_DAGMAR_RUN"
_ATTEMPT = "MLFLOW_DAGMAR_ATTEMPT"
_PENDING_RUN = "MLFLOW_DAGMAR_PENDING_RUN"
#: Starts the ID of a run that could not be created, because the server was down.
_PLACEHOLDER = "pending-"
#: Starts a hidden tag with the value that one attempt has given to a tag.
_SAVED_TAG = "mlflow.dagmar-tag."

_FINGERPRINTS_PER_TAG = 280
#: Later points are claimed by the name of their metric, which costs no further requests.
_POINTS_MAX = 2000

_journals: dict[tuple[int, str], _Journal] = {}
#: The IDs for which placeholders stand.
_opened: dict[str, str] = {}


class Plugin:
    """A provider of the default experiment, which MLflow creates while it is imported.

    MLflow would put a nested run into the experiment `Default`, away from its parent.
    """

    def __init__(self) -> None:
        with _reporting_mismatch():
            _wrap_client()

    def in_context(self) -> bool:
        return _RUN in os.environ and sys.modules["mlflow"].active_run() is not None

    def get_experiment_id(self) -> str:
        return str(sys.modules["mlflow"].active_run().info.experiment_id)


def register() -> None:
    """Adds the plugin to a client that was imported without it."""
    with _reporting_mismatch():
        from mlflow.tracking.default_experiment import registry

        registry._default_experiment_provider_registry.register(Plugin)


@contextlib.contextmanager
def _reporting_mismatch() -> Iterator[None]:
    """A client with other private methods stays as it is, and its entries are unclaimed."""
    try:
        yield
    except (ImportError, AttributeError) as error:
        print(
            f"dagmar: warning: this version of MLflow does not fit Dagmar's plugin ({error}), so"
            " a retry may copy what a failed attempt logs; use MLflow 2.17 to 3.19",
            file=sys.stderr,
        )


def _method(owner: Any, name: str, *parameters: str) -> Any:
    """A method whose first parameters are these."""
    method = getattr(owner, name)
    if tuple(inspect.signature(method).parameters)[1 : len(parameters) + 1] != parameters:
        raise AttributeError(f"{name} has other parameters")
    return method


@functools.cache
def _wrap_client() -> None:
    from mlflow.store.tracking.rest_store import RestStore
    from mlflow.tracking._tracking_service.client import TrackingServiceClient as Client

    call_endpoint = _method(RestStore, "_call_endpoint", "api", "json_body")
    log_artifact = _method(Client, "log_artifact", "run_id", "local_path", "artifact_path")
    log_artifacts = _method(Client, "log_artifacts", "run_id", "local_dir", "artifact_path")

    def call(store: Any, api: Any, json_body: Any = None, *args: Any, **options: Any) -> Any:
        run = _run_in(store, json_body) if isinstance(json_body, str) else None
        if run is None:
            return call_endpoint(store, api, json_body, *args, **options)

        json_body = json_body.replace(os.environ[_RUN], run)
        request = json.loads(json_body)
        journal = _journal()
        if run in (request.get("run_id"), request.get("run_uuid")):
            journal.claim(store, run, journal.entries(api.__name__, request))
            tags = [request] if api.__name__ == "SetTag" else request.get("tags", [])
            journal.save_tags(store, run, tags)
        response = call_endpoint(store, api, json_body, *args, **options)
        if api.__name__ == "CreateRun":
            journal.claim(store, run, [_fingerprint("child", response.run.info.run_id)])
        return response

    def log_path(
        client: Any,
        run_id: str,
        local_path: Any,
        artifact_path: Any = None,
        *args: Any,
        **options: Any,
    ) -> Any:
        if run := _run_in(client.store, run_id):
            name = os.path.basename(os.path.normpath(local_path))
            files = _files(local_path, posixpath.join(artifact_path or "", name))
            _journal().claim(client.store, run, files)
        return log_artifact(client, run_id, local_path, artifact_path, *args, **options)

    def log_contents(
        client: Any,
        run_id: str,
        local_dir: Any,
        artifact_path: Any = None,
        *args: Any,
        **options: Any,
    ) -> Any:
        if run := _run_in(client.store, run_id):
            _journal().claim(client.store, run, _files(local_dir, artifact_path or ""))
        return log_artifacts(client, run_id, local_dir, artifact_path, *args, **options)

    RestStore._call_endpoint = call
    Client.log_artifact = log_path
    Client.log_artifacts = log_contents


class _Journal:
    """The claims of one attempt in one process."""

    def __init__(self, attempt: str) -> None:
        self._attempt = attempt
        self._prefix = f"mlflow.dagmar.{os.urandom(8).hex()}."
        self._lock = threading.Lock()
        self._claimed: set[str] = set()
        self._full_tags = 0
        self._in_last_tag: list[str] = []
        self._points = 0

    def entries(self, method: str, request: dict[str, Any]) -> Iterator[str]:
        """The fingerprints of what a request logs."""
        single = {"LogMetric": "metrics", "LogParam": "params", "SetTag": "tags"}
        if method in single:
            request = {single[method]: [request]}

        for point in request.get("metrics", ()):
            self._points += 1
            if self._points <= _POINTS_MAX:
                yield _point_fingerprint(point)
            else:
                yield _fingerprint("series", point.get("key", ""))
        for kind in ("param", "tag"):
            for entry in request.get(f"{kind}s", ()):
                key = entry.get("key", "")
                # The claims themselves come through here, too.
                if not self._is_own(key):
                    yield _fingerprint(kind, key, entry.get("value", ""))
        for entry in request.get("datasets", ()):
            yield _fingerprint("dataset", entry["dataset"]["name"], entry["dataset"]["digest"])
        if method == "LogOutputs":
            for model in request.get("models", ()):
                yield _fingerprint("model", model["model_id"])

    def _is_own(self, key: str) -> bool:
        return key.startswith((self._prefix, _SAVED_TAG))

    def save_tags(self, store: Any, run: str, tags: list[dict[str, Any]]) -> None:
        """Another step may overwrite these tags, and then fail."""
        from mlflow.entities import RunTag

        saved = [
            RunTag(f"{_SAVED_TAG}{_fingerprint(tag['key'])}.{self._attempt}", tag.get("value", ""))
            for tag in tags
            if "key" in tag and not self._is_own(tag["key"])
        ]
        if saved:
            store.log_batch(run, [], [], saved)

    def claim(self, store: Any, run: str, entries: Iterable[str]) -> None:
        from mlflow.entities import RunTag

        new = list(set(entries) - self._claimed)
        while new:
            with self._lock:
                if len(self._in_last_tag) == _FINGERPRINTS_PER_TAG:
                    self._full_tags += 1
                    self._in_last_tag = []
                room = _FINGERPRINTS_PER_TAG - len(self._in_last_tag)
                listed = self._in_last_tag + new[:room]
                value = " ".join([self._attempt, *listed])
                store.set_tag(run, RunTag(f"{self._prefix}{self._full_tags}", value))
                self._in_last_tag = listed
                self._claimed.update(listed)
            del new[:room]


def _journal() -> _Journal:
    """A resident process runs many attempts, and an attempt may fork."""
    attempt = os.environ[_ATTEMPT]
    key = (os.getpid(), attempt)
    journal = _journals.get(key)
    if journal is None:
        _journals.clear()
        journal = _journals.setdefault(key, _Journal(attempt))
    return journal


def _fingerprint(*parts: str) -> str:
    return hashlib.sha256("\0".join(parts).encode(errors="replace")).hexdigest()[:16]


def _point_fingerprint(point: dict[str, Any]) -> str:
    value = float(point.get("value", 0))
    if math.isnan(value):
        bits = 2**64 - 1
    else:
        # MLflow's databases have no infinities and no negative zero.
        stored = max(-sys.float_info.max, min(value, sys.float_info.max)) + 0.0
        [bits] = struct.unpack("Q", struct.pack("d", stored))
    numbers = f"{point.get('timestamp', 0)} {point.get('step', 0)} {bits}"
    return _fingerprint("point", point.get("key", ""), numbers)


def _files(local_path: Any, artifact_path: str) -> Iterator[str]:
    """The fingerprints of a file, or of those in a directory."""
    paths = [local_path]
    for directory, _, names in os.walk(local_path):
        paths.extend(os.path.join(directory, name) for name in names)
    for path in filter(os.path.isfile, paths):
        name = posixpath.join(artifact_path, os.path.relpath(path, local_path))
        yield _fingerprint("path", posixpath.normpath(name))
        yield _fingerprint("file", posixpath.normpath(name), str(os.path.getsize(path)))


def _run_in(store: Any, text: str) -> str | None:
    """The ID of the pipeline's MLflow run, if `text` refers to that run."""
    given = os.environ.get(_RUN)
    if not given or _ATTEMPT not in os.environ:
        return None
    if given.startswith(_PLACEHOLDER) and given in text and given not in _opened:
        _opened[given] = _open_run(store, json.loads(os.environ[_PENDING_RUN]))
    run = _opened.get(given, given)
    return run if given in text or run in text else None


def _open_run(store: Any, pending: dict[str, Any]) -> str:
    """Finds or creates the run with the tags by which Dagmar looks for it at the end."""
    from mlflow.entities import RunTag, ViewType

    experiment = _open_experiment(store, pending["experiment"])
    query = " and ".join(f"tags.`{key}` = '{value}'" for key, value in pending["tags"].items())

    def find_first() -> Any:
        order = ["attributes.start_time ASC"]
        runs = store.search_runs([experiment], query, ViewType.ACTIVE_ONLY, 1, order)
        return runs[0] if runs else None

    first = find_first()
    if first is None:
        tags = [RunTag(key, value) for key, value in pending["tags"].items()]
        created = store.create_run(experiment, "", int(time.time() * 1000), tags, pending["name"])
        first = find_first() or created
        # A parallel step was faster.
        if first.info.run_id != created.info.run_id:
            store.delete_run(created.info.run_id)
    return str(first.info.run_id)


def _open_experiment(store: Any, name: str) -> str:
    from mlflow.exceptions import MlflowException

    if store.get_experiment_by_name(name) is None:
        try:
            store.create_experiment(name)
        except MlflowException as error:
            if error.error_code != "RESOURCE_ALREADY_EXISTS":
                raise
    return str(store.get_experiment_by_name(name).experiment_id)
