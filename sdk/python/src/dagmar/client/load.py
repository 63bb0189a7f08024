"""The script with which the CLI loads a pipeline from a program.

    load.py DIRECTORY

It reads `request.json` in that directory and writes `reply.json`. The other side is
`language/submission/src/python.rs`.
"""

from __future__ import annotations

import os
import sys

if __name__ == "__main__":
    # Python puts the script's directory on the search path; imports need that of `dagmar`.
    _package = os.path.dirname(os.path.abspath(__file__))
    sys.path[:] = [path for path in sys.path if os.path.abspath(path or ".") != _package]
    sys.path.insert(0, os.path.dirname(os.path.dirname(_package)))

import json
from types import ModuleType
from typing import Any

from dagmar.authoring import locations, run_results, yaml
from dagmar.authoring.pipelines import PipelineFunction
from dagmar.client import discovery, imports, programs, single_task, text_arguments
from dagmar.client.programs import LoadError
from dagmar.errors import PipelineError
from dagmar.runtime import global_values

_EXIT_INTERRUPTED = 130


def main(directory: str) -> None:
    with open(os.path.join(directory, "request.json"), encoding="utf-8") as file:
        request = json.load(file)
    try:
        request["caller_directory"] = os.getcwd()
        os.chdir(request["directory"] or os.curdir)
        reply = _answer(request)
    except KeyboardInterrupt:
        sys.exit(_EXIT_INTERRUPTED)
    except LoadError as error:
        reply = {"error": vars(error)}
    except BaseException as error:
        reply = {"error": vars(_failure(error, request["file"]))}
    with open(
        os.path.join(directory, "reply.json"), "w", encoding="utf-8", errors="replace"
    ) as out:
        json.dump(reply, out, ensure_ascii=False)


def _answer(request: dict[str, Any]) -> dict[str, Any]:
    action = request.get("action")
    if action == "search":
        return {"names": [file for file in request["files"] if discovery.mentions_pipeline(file)]}
    if action == "list":
        return {"names": discovery.pipeline_names(_import(request))}
    reply = _load(request)
    reply["document"] += imports.comment(includes_tools=False)
    return reply


def _import(request: dict[str, Any]) -> ModuleType:
    file, start = request["file"], os.getcwd()
    os.environ.update(request["variables"])
    module = programs.import_file(file, request["module"], request["search_path"])
    # Paths in the document are relative to this directory, wherever the program has gone.
    os.chdir(start)
    return module


def _load(request: dict[str, Any]) -> dict[str, Any]:
    file = request["file"]
    module = _import(request)
    name, found = programs.select(module, file, request["name"])
    if isinstance(found, PipelineFunction):
        return {"name": name, **_define(found, request)}
    if single_task.is_task(found):
        pipeline = single_task.TaskPipeline(found, {*request["parameters"], *request["inherited"]})
        return {"name": name, "is_task": True, **_define(pipeline, request)}
    if single_task.is_task(type(found)):
        advice = f"dagmar run {file}:{type(found).__name__}    with `-p` for its constructor"
        raise LoadError(f"{file}:{name} is an instance of a task; name its class", help=[advice])
    if callable(found):
        return {"document": yaml.dump_json(_single_step(found, module, name), indent=0)}
    return {"name": name, "document": yaml.dump_json(found.document(), indent=0)}


def _define(pipeline: PipelineFunction[..., Any], request: dict[str, Any]) -> dict[str, Any]:
    declared = pipeline.signature.parameters
    arguments = {}
    for name, given in request["parameters"].items():
        if name in declared and not run_results.is_given_as_text(**given):
            try:
                arguments[name] = text_arguments.convert(declared[name], **given)
            except text_arguments.ConversionError as error:
                location = locations.definition_line(pipeline.function)
                raise LoadError(str(error), location=location) from None
    if request["directory"]:
        arguments = text_arguments.anchored(arguments, request["caller_directory"])
    definition = pipeline.define(arguments)
    document = definition.document
    for name in request["pickled"]:
        # As when the value was first given: the engine cannot check the type of a pickle.
        if name in declared and name not in arguments:
            document["parameters"][name]["type"] = "any"
    return {
        "document": yaml.dump_json(document, indent=0),
        "parameters": definition.parameters,
        "globals": global_values.of_caller(definition.tasks),
        "signature": {name: text_arguments.describe(it) for name, it in declared.items()},
    }


def _single_step(function: Any, module: ModuleType, name: str) -> dict[str, Any]:
    step = {"command_type": "python", "command": f"{module.__name__}:{name}"}
    steps = {name.replace(".", " "): step}
    line = locations.definition_line(function)
    return locations.with_search_path({locations.LOCATION_KEY: line, "steps": steps})


def _failure(error: BaseException, file: str) -> LoadError:
    """Describes an exception of the program, with the user's frames of its traceback."""
    import traceback

    report = traceback.TracebackException.from_exception(error)
    pending = [report]
    while pending:
        current = pending.pop()
        current.stack[:] = [frame for frame in current.stack if not _is_hidden(frame.filename)]
        pending += filter(None, [current.__cause__, current.__context__])
    own = [frame for frame in report.stack if locations.is_user_code(frame.filename)]
    location = locations.line(own[-1].filename, own[-1].lineno or 0) if own else ""

    if isinstance(error, PipelineError):
        message, *details = str(error).removeprefix(f"{location}: ").splitlines() or [""]
        source = [f"| {own[-1].line}"] if own and own[-1].line else []
        return LoadError(message, location=location, details=source + details)
    details = "".join(report.format()).splitlines()
    if isinstance(error, SystemExit):
        advice = 'move the code that only a script runs below `if __name__ == "__main__":`'
        return LoadError(f"{file} exited while it was imported", location, details, [advice])
    details.append(f"the interpreter was {sys.executable}")
    advice_lines = _environment_advice() if isinstance(error, ImportError) else []
    return LoadError(f"cannot load {file}", location, details, advice_lines)


def _is_hidden(file: str) -> bool:
    is_import_system = file.startswith(("<frozen importlib", programs.IMPORTLIB_DIR))
    return is_import_system or locations.is_sdk_code(file)


def _environment_advice() -> list[str]:
    if os.path.isdir(".venv/bin") and not os.path.samefile(sys.prefix, ".venv"):
        return ["source .venv/bin/activate    to use the project's virtual environment"]
    return ["activate the project's virtual environment, or install the package for that Python"]


if __name__ == "__main__":
    main(sys.argv[1])
