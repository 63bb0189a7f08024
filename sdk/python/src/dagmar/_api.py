"""The functions that code in a step can call. All work through files and the environment."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from typing import Any, ContextManager

from dagmar import _casts, _files, _metrics, _objects, _parameters, _records

#: The variables of an interactive session.
_SESSION = {}


class NotFound(LookupError):
    """A parameter or a secret that this step does not have."""


def get_parameter(key: str | None = None, cast_as: Any = None) -> Any:
    """Returns the parameter `key`, or all parameters by name.

    `cast_as` is a type as in annotations, such as `int`, `list[str]` or a model of
    pydantic.
    """
    if key is None:
        given = _parameters.GIVEN.all()
        given = {name: _objects.loaded(value) for name, value in given.items()}
        values = {**given, **_parameters.written_here()}
        return values if cast_as is None else _casts.cast(values, cast_as)
    here = _parameters.written_here()
    if key in here:
        value, written = here[key], None
    elif _parameters.GIVEN.has(key):
        value, written = _parameters.GIVEN.get(key), lambda: _parameters.GIVEN.written(key)
    else:
        known = ", ".join(sorted({*_parameters.GIVEN.all(), *here})[:20]) or "none"
        raise NotFound(f"there is no parameter {key!r}; there are: {known}")
    known, value = value, _objects.loaded(value)
    if cast_as is None or value is not known:
        return value
    try:
        return _casts.cast(value, cast_as, written)
    except _casts.Mismatch as mismatch:
        raise ValueError(f"the parameter {key!r} {mismatch}") from None


def get_parameters(cast_as: Any = None) -> Any:
    """Returns all parameters by name."""
    return get_parameter(cast_as=cast_as)


def set_parameter(**values: Any) -> None:
    """Sets parameters for the steps that follow, once this one has succeeded."""
    values = {name: _records.jsonable(name, value) for name, value in values.items()}
    _records.append([_records.record("set", name, value) for name, value in values.items()])
    _parameters.remember(values)


def put_in_catalog(filepath: str) -> None:
    """Hands on a file to later steps, as `catalog: {put: [filepath]}` does.

    It can also be a folder, or a pattern such as `data/*.csv`.
    """
    if not _files.put(filepath):
        raise NotFound(f"{filepath!r} is no file below the directory of this step")


def get_from_catalog(name: str, destination_folder: str = "") -> Any:
    """Copies a file that this step gets by `catalog: {get: [name]}` to a folder.

    Without a folder it only makes sure that the file is there. Returns the path of the file, and
    for a pattern such as `data/*.csv` a list of paths. Code that was written for Magnus gets files
    which the step does not name, too.
    """
    found = _files.get(name, destination_folder)
    if not found:
        raise NotFound(
            f"there is no file {name!r}; an earlier step has to put it into the catalog, and this"
            f" one to get it: `catalog: {{get: [{name!r}]}}`"
        )
    return found if _files.is_pattern(name) else _files.place_of(name, destination_folder)


def put_object(data: Any, name: str) -> None:
    """Hands on an object under a name, also one that JSON cannot hold."""
    text = _objects.save(name, data)
    _records.append([_objects.put(text)])
    set_parameter(**{name: text})


def get_object(name: str) -> Any:
    """Returns an object that this step or an earlier one has handed on."""
    value = get_parameter(name)
    given = _parameters.GIVEN
    if given.has(name) and value is given.get(name) and _objects.is_named(value):
        raise NotFound(
            f"the object {name!r} is not here: only functions and notebooks get the objects of"
            " earlier steps; call this code with `command_type: python`, or hand on a file"
        )
    return value


def start_interactive_session(
    run_id: str = "", config_file: str = "", tag: str = "", parameters_file: str = ""
) -> None:
    """Lets the other functions work in a notebook or a shell. Inside of a run it does nothing."""
    if get_run_id():
        return
    given = {}
    if parameters_file:
        with open(parameters_file, encoding="utf-8") as file:
            text = file.read()
        try:
            given = json.loads(text)
        except ValueError:
            import yaml

            given = yaml.safe_load(text) or {}
    import tempfile

    folder = tempfile.mkdtemp(prefix="dagmar-")
    with open(os.path.join(folder, "parameters"), "w", encoding="utf-8") as file:
        json.dump(_records.jsonable("parameters", given), file)
    _SESSION.update(
        DAGMAR_RUN=run_id or "interactive",
        DAGMAR_TAG=tag,
        DAGMAR_PARAMETERS=file.name,
        DAGMAR_OUTPUT=os.path.join(folder, "output"),
        DAGMAR_OBJECTS=os.path.join(folder, "objects"),
    )
    os.environ.update(_SESSION)
    _parameters.forget()


def end_interactive_session() -> None:
    """Ends what `start_interactive_session` began."""
    if _SESSION:
        import shutil

        shutil.rmtree(os.path.dirname(_SESSION["DAGMAR_OUTPUT"]), ignore_errors=True)
        _parameters.forget()
    for name in _SESSION:
        os.environ.pop(name, None)
    _SESSION.clear()


def track_this(step: int = 0, **values: Any) -> None:
    """Notes metrics of this step for the run log. Values of several `step`s make a series."""
    _metrics.track(step, values)


def get_experiment_tracker_context() -> ContextManager[Any]:
    """Returns a context in which the client of MLflow logs to the run of this run.

    Without an experiment tracker in the configuration it does nothing.
    """
    import contextlib

    run = os.environ.get("MLFLOW_DAGMAR_RUN")
    if not run:
        return contextlib.nullcontext()
    import mlflow

    active = mlflow.active_run()
    if active is not None and active.info.run_id == run:
        return contextlib.nullcontext(active)
    return mlflow.start_run(run_id=run)


def get_secret(secret_name: str) -> str:
    """Returns a secret that the step declares under `secrets`.

    Code that was written for Magnus gets those for which it asks without a declaration.
    """
    if secret_name not in os.environ:
        raise NotFound(
            f"there is no secret {secret_name!r}: either its source has none, or the step does not"
            f" name it: `secrets: [{secret_name}]`"
        )
    return os.environ[secret_name]


def get_run_id() -> str:
    """Returns the name of the run, or an empty text outside of runs."""
    return os.environ.get("DAGMAR_RUN", "")


def get_tag() -> str:
    """Returns the tag of the run, which may be empty."""
    return os.environ.get("DAGMAR_TAG", "")


def get_run_log() -> Mapping[str, Any]:
    """Returns what a step knows of its run, in the form of the run log: id, tag and parameters."""
    return {
        "run_id": get_run_id(),
        "tag": get_tag(),
        "status": "PROCESSING",
        "parameters": get_parameters(),
    }
