"""Argo and Step Functions: the exported file is interpreted here, and each container is a process.

The interpreters know only what the pipelines of the matrix need. tests/deploy/argo uses Argo's own
controller, and tests/system/step_functions.rs an emulator of AWS.
"""

import json
import re
import tempfile
import uuid
from dataclasses import dataclass
from graphlib import TopologicalSorter
from pathlib import Path
from typing import Any

import yaml

from matrix.places import Place, Run
from matrix.services import WORK_BUCKET

ECS_OVERRIDES_MAX = 8192

Json = dict[str, Any]


@dataclass
class Container:
    """A container that has ended."""

    arguments: list[str]
    variables: dict[str, str]
    directory: Path
    has_succeeded: bool


class Exported(Place):
    #: Each run has a store of its own, so that its project imports no other run.
    _store = ""
    _last: Container

    def prepare(self, run_id: str, pipeline: str, run_log_store: str, *arguments: str) -> Run:
        self._store = f"s3://{WORK_BUCKET}/{run_id}"
        return super().prepare(run_id, pipeline, run_log_store, *arguments)

    def execute(self, run: Run) -> None:
        written = json.loads(self.dagmar(run, "run", *run.arguments, "-o", "json"))["written"]
        file = run.root / written
        definition = file.read_text()
        file.unlink()
        self.interpret(run, definition)

        self.dagmar(run, "import", "-c", "place.yaml")
        status = json.loads(self.dagmar(run, "show", run.id, "-o", "json"))["status"]
        assert self._last.has_succeeded == (status == "SUCCESS")

    def interpret(self, run: Run, definition: str) -> None:
        raise NotImplementedError

    def retry(self, run: Run, *arguments: str) -> None:
        """An imported run does not choose which of the user's files is loaded."""
        super().retry(run, run.arguments[0], *arguments)

    def catch_up(self, run: Run) -> None:
        """The last container has waited for the services."""

    def deliver_again(self, run: Run) -> None:
        """As `argo retry` and a redrive do, even if the run has a later generation by now."""
        first = self._last
        second = self.run_container(run, first.arguments, first.variables)
        assert second.has_succeeded == first.has_succeeded

    def run_container(self, run: Run, arguments: list[str], variables: dict[str, str]) -> Container:
        directory = Path(tempfile.mkdtemp(prefix="container-", dir=run.root.parent))
        self.user.own(directory)
        # The home of a user that the image does not know.
        argv = ["env", "HOME=/", "dagmar", *arguments]
        result = self.user.attempt(argv, directory, self.variables | variables)
        print("$ dagmar", *arguments)
        print(result.stdout + result.stderr)
        self._last = Container(arguments, variables, directory, result.returncode == 0)
        return self._last


class Argo(Exported):
    def executor(self) -> Json:
        secret = {"environment_variable": "API_TOKEN", "secret_name": "api", "secret_key": "token"}
        volume = {"name": "sqlite", "mount_path": str(self.user.home / "sqlite")}
        return {
            "type": "argo",
            "image": "steps",
            "store": self._store,
            "secrets_from_k8s": [secret],
            "persistent_volumes": [volume],
        }

    def interpret(self, run: Run, definition: str) -> None:
        spec = yaml.safe_load(definition)["spec"]
        self._templates = {template["name"]: template for template in spec["templates"]}
        scope = {
            "workflow.name": run.id,
            "workflow.uid": str(uuid.uuid4()),
            "workflow.parameters.json": json.dumps(spec["arguments"]["parameters"]),
        }
        self._call(run, {"template": spec["entrypoint"]}, scope)
        self.services.restore_after_next_refusal()
        self._call(run, {"template": spec["onExit"]}, scope)

    def _call(self, run: Run, task: Json, outer: dict[str, str]) -> bool:
        """Runs the template of a task or a step, and returns whether it has succeeded."""
        scope = dict(outer)
        for argument in task.get("arguments", {}).get("parameters", []):
            scope[f"inputs.parameters.{argument['name']}"] = _substitute(argument["value"], outer)

        template = self._templates[task["template"]]
        if "container" in template:
            return self._pod(run, template, scope)
        if "dag" in template:
            return self._dag(run, template["dag"]["tasks"], scope)
        for [step] in template.get("steps", []):
            if not self._call(run, step, scope) and "continueOn" not in step:
                return False
        return True

    def _dag(self, run: Run, tasks: list[Json], scope: dict[str, str]) -> bool:
        by_name = {task["name"]: task for task in tasks}
        needs = {task["name"]: re.findall(r"([\w-]+)\.", task.get("depends", "")) for task in tasks}
        phases: dict[str, str] = {}
        for name in TopologicalSorter(needs).static_order():
            task = by_name[name]
            assert "when" not in task, "conditionals and loops are not interpreted"
            if not _holds(task.get("depends", "True"), phases):
                phases[name] = "Omitted"
                continue

            items = json.loads(_substitute(task.get("withParam", "[0]"), scope))
            results = [self._call(run, task, scope | {"item": str(item)}) for item in items]
            phases[name] = "Succeeded" if all(results) else "Failed"
            if task["template"] == "open" and all(results):
                frames = (self._last.directory / "frames.json").read_text()
                scope["tasks.open.outputs.parameters.frames"] = frames
        return "Failed" not in phases.values()

    def _pod(self, run: Run, template: Json, scope: dict[str, str]) -> bool:
        container = template["container"]
        variables = {}
        for variable in container["env"]:
            if field := variable["valueFrom"].get("fieldRef"):
                annotation = template["metadata"]["annotations"][field["fieldPath"].split("'")[1]]
                variables[variable["name"]] = _substitute(annotation, scope)

        words = container["command"][1:] + container["args"]
        arguments = [_substitute(word, scope) for word in words]
        return self.run_container(run, arguments, variables).has_succeeded


def _substitute(text: str, scope: dict[str, str]) -> str:
    return re.sub(r"{{(.*?)}}", lambda match: scope[match[1]], text)


def _holds(depends: str, phases: dict[str, str]) -> bool:
    """Evaluates `a.Succeeded && (b.Failed || b.Errored)`."""
    truths = re.sub(r"([\w-]+)\.(\w+)", lambda match: str(phases[match[1]] == match[2]), depends)
    return eval(truths.replace("&&", "and").replace("||", "or"))


class StepFunctions(Exported):
    def executor(self) -> Json:
        return {
            "type": "step-functions",
            "cluster": "data",
            "task_definition": "steps",
            "store": self._store,
        }

    def interpret(self, run: Run, definition: str) -> None:
        self._context: Json = {"Execution": {"Name": run.id, "StartTime": "2026-01-01T00:00:00Z"}}
        self._machine(run, json.loads(definition), {})

    def _machine(self, run: Run, machine: Json, data: Json) -> None:
        name = machine["StartAt"]
        while name:
            state = machine["States"][name]
            if name == "end":
                self.services.restore_after_next_refusal()
            result = self._state(run, state, data)
            if "ResultSelector" in state:
                result = self._fill(state["ResultSelector"], result)

            path = state.get("ResultPath", "$")
            if path == "$":
                data = result
            elif path:
                data = data | {path.removeprefix("$."): result}
            name = state.get("Next")

    def _state(self, run: Run, state: Json, data: Json) -> Json:
        parameters = self._fill(state.get("Parameters", data), data)
        match state.get("Resource", state["Type"]).split(":")[-1]:
            case "Parallel":
                for branch in state["Branches"]:
                    self._machine(run, branch, data)
            case "Map":
                for item in self._evaluate(state["ItemsPath"], data):
                    self._context["Map"] = {"Item": {"Value": item}}
                    selected = self._fill(state["ItemSelector"], data)
                    self._machine(run, state["ItemProcessor"], selected)
            case "putObject":
                self.services.s3.put_object(**parameters | {"Body": json.dumps(parameters["Body"])})
            case "getObject":
                return {"Body": self.services.s3.get_object(**parameters)["Body"].read()}
            case "runTask.sync":
                assert len(json.dumps(parameters["Overrides"])) <= ECS_OVERRIDES_MAX
                [container] = parameters["Overrides"]["ContainerOverrides"]
                self.run_container(run, container["Command"], {})
            case other:
                assert other in ("Pass", "Succeed"), f"{other} is not interpreted"
        return parameters

    def _fill(self, template: Any, data: Json) -> Any:
        """Evaluates the fields whose names end with `.$`."""
        if isinstance(template, list):
            return [self._fill(element, data) for element in template]
        if not isinstance(template, dict):
            return template
        filled = {}
        for key, value in template.items():
            convert = self._evaluate if key.endswith(".$") else self._fill
            filled[key.removesuffix(".$")] = convert(value, data)
        return filled

    def _evaluate(self, expression: str, data: Json) -> Any:
        """Apart from its paths, an expression has the syntax of Python."""

        def look_up(match: re.Match[str]) -> str:
            root, *fields = match[0].split(".")
            value = self._context if root == "$$" else data
            for field in fields:
                value = value[field]
            return repr(value)

        functions = {
            "Array": lambda *elements: list(elements),
            "ArrayLength": len,
            "Format": str.format,
            "JsonToString": json.dumps,
            "StringToJson": json.loads,
            "UUID": lambda: str(uuid.uuid4()),
        }
        return eval(re.sub(r"\$[$\w.]*", look_up, expression.replace("States.", "")), functions)
