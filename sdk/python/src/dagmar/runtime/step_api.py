"""The step API. It talks to the worker through files, environment variables and a socket."""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Mapping
from contextlib import AbstractContextManager
from typing import Any

from dagmar.runtime import catalog, coercion, data, metrics, outputs, parameters, results
from dagmar.runtime.parameters import INPUTS
from dagmar.runtime.values import has_objects

#: The environment variables that the current interactive session has set.
_SESSION: dict[str, str] = {}


class NotFound(LookupError):
    """The requested parameter, secret, file or object was not found."""


def get_parameter(key: str | None = None, cast_as: Any = None) -> Any:
    """Returns the parameter `key`, or all parameters by name.

    `cast_as` is a type annotation to convert the value to, such as `int`, `list[str]` or a pydantic
    model.
    """
    assigned = parameters.assigned()
    if key is None:
        values = {name: data.load(name) for name in data.names() if name not in assigned}
        values.update({name: data.decode(name, value) for name, value in assigned.items()})
        return values if cast_as is None else coercion.coerce(values, cast_as)
    if key in assigned:
        value, literal = data.decode(key, assigned[key]), None
        is_object = has_objects(assigned[key])
    elif INPUTS.has(key):
        value, literal = data.load(key), lambda: INPUTS.literal(key)
        is_object = data.has_objects(key)
    else:
        available = ", ".join(sorted({*INPUTS.names_for_error(), *assigned})[:20]) or "none"
        raise NotFound(f"parameter {key!r} not found; available parameters: {available}")
    if cast_as is None or is_object:
        return value
    try:
        return coercion.coerce(value, cast_as, literal)
    except coercion.CoercionError as error:
        raise ValueError(f"the parameter {key!r} {error}") from None


def get_parameters(cast_as: Any = None) -> Any:
    """Returns all parameters by name."""
    return get_parameter(cast_as=cast_as)


def set_parameter(**values: Any) -> None:
    """Sets parameters for later steps. They take effect if this step succeeds."""
    _assign({name: results.encode(name, "value", value) for name, value in values.items()})


def _assign(encoded: dict[str, Any]) -> None:
    outputs.append([outputs.record("set", name, value) for name, value in encoded.items()])
    parameters.assign(encoded)


def put_in_catalog(filepath: str) -> None:
    """Stores a file in the catalog for later steps, like `catalog: {put: [filepath]}`.

    `filepath` can also be a directory or a pattern such as `data/*.csv`.
    """
    if not catalog.put(filepath):
        raise NotFound(f"file {filepath!r} not found in the step's working directory")


def get_from_catalog(name: str, destination_folder: str = "") -> Any:
    """Fetches an artifact of an earlier step into the working directory, and returns its path.

    For a pattern such as `data/*.csv` it returns a list of paths. With `destination_folder`, the
    files are copied there instead.
    """
    paths = catalog.get(name, destination_folder)
    if not paths:
        raise NotFound(f"artifact {name!r} not found; an earlier step must put it in the catalog")
    return paths if catalog.is_pattern(name) else catalog.destination(name, destination_folder)


def put_object(data: Any, name: str) -> None:
    """Stores any picklable object under a name for later steps."""
    _assign({name: results.encode(name, "object", data)})


def get_object(name: str) -> Any:
    """Returns an object that this step or an earlier one stored."""
    return get_parameter(name)


def start_interactive_session(
    run_id: str = "", config_file: str = "", tag: str = "", parameters_file: str = ""
) -> None:
    """Makes the step API work in a notebook or REPL. Does nothing inside a run."""
    if get_run_id():
        return
    values = {}
    if parameters_file:
        with open(parameters_file, encoding="utf-8") as file:
            text = file.read()
        try:
            values = json.loads(text)
        except ValueError:
            import yaml

            values = yaml.safe_load(text) or {}
    import tempfile

    directory = tempfile.mkdtemp(prefix="dagmar-")
    with open(os.path.join(directory, "parameters"), "w", encoding="utf-8") as file:
        json.dump(outputs.to_json("parameters", values), file)
    _SESSION.update(
        DAGMAR_RUN=run_id or "interactive",
        DAGMAR_TAG=tag,
        DAGMAR_PARAMETERS=file.name,
        DAGMAR_OUTPUT=os.path.join(directory, "output"),
        DAGMAR_SCRATCH=os.path.join(directory, "scratch"),
    )
    os.mkdir(_SESSION["DAGMAR_SCRATCH"])
    os.environ.update(_SESSION)
    parameters.reset()


def end_interactive_session() -> None:
    """Ends the session that `start_interactive_session` started."""
    if _SESSION:
        import shutil

        shutil.rmtree(os.path.dirname(_SESSION["DAGMAR_OUTPUT"]), ignore_errors=True)
        parameters.reset()
    for name in _SESSION:
        os.environ.pop(name, None)
    _SESSION.clear()


def track_this(step: int | None = None, **values: Any) -> None:
    """Records metrics like `log`, but with names in lower case, as Magnus and runnable do."""
    metrics.track(step, values)


def get_experiment_tracker_context() -> AbstractContextManager[Any]:
    """Returns a context manager in which the MLflow client logs to this run's MLflow run.

    It does nothing if no experiment tracker is configured.
    """
    run = os.environ.get("MLFLOW_DAGMAR_RUN")
    if not run:
        return contextlib.nullcontext()
    import mlflow

    active = mlflow.active_run()
    # The variable holds a placeholder if the server was down when the run started.
    if active is not None and active.info.run_id == mlflow.get_run(run).info.run_id:
        return contextlib.nullcontext(active)
    started: AbstractContextManager[Any] = mlflow.start_run(run_id=run)
    return started


def get_secret(secret_name: str) -> str:
    """Returns a secret that the step declares under `secrets`.

    Code written for Magnus can also get undeclared secrets.
    """
    if secret_name not in os.environ:
        raise NotFound(
            f"secret {secret_name!r} not found; check that the provider has it and that the step"
            f" declares it: `secrets: [{secret_name}]`"
        )
    return os.environ[secret_name]


def get_run_id() -> str:
    """Returns the run ID, or an empty string outside a run."""
    return os.environ.get("DAGMAR_RUN", "")


def get_tag() -> str:
    """Returns the tag of the run, which may be empty."""
    return os.environ.get("DAGMAR_TAG", "")


def get_run_log() -> Mapping[str, Any]:
    """Returns the part of the run log that a step can see: the run ID, tag and parameters."""
    return {
        "run_id": get_run_id(),
        "tag": get_tag(),
        "status": "PROCESSING",
        "parameters": get_parameters(),
    }
