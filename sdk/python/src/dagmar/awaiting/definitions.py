"""Turns the steps of one call into a definition, which the engine compiles once, and its arguments.

The builder gives every step and variable a name of its own, such as `fit_7`. A definition must not
depend on what the function has called before, so its steps and variables are named again, and each
value from outside becomes a parameter.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Union

from dagmar.authoring import locations
from dagmar.authoring.graph import Builder, Names, Step, identifier
from dagmar.awaiting import fingerprints
from dagmar.awaiting.arguments import CONTEXT_ARGUMENT, IN_UNKEYED_CALL, KEY_ENTRY, Constant
from dagmar.errors import PipelineError

#: The entries of a step that do not decide what it computes. A retry that changes one of them still
#: finds the calls that have succeeded.
_NOT_IN_IDENTITY = (
    locations.LOCATION_KEY,
    *("description", "retry", "timeout", "resources", "priority", "pool", "mutex"),
    *("reuse", "warm", "concurrency", "max_parallel"),
)
#: The entries that the user's `key` stands for.
_ARGUMENT_ENTRIES = ("with", "iterate_on", "matrix", "fill", "when", "returns")
#: All that counts if the key may name an effect. A payment with another `env` is the same payment.
_EFFECT_ENTRIES = ("command", "branch", "branches")


@dataclass(frozen=True)
class Output:
    """An argument that an earlier call has computed."""

    step: Step
    variable: str


@dataclass(frozen=True)
class HasRun:
    """An argument that is false if `dg.when` has skipped a step of an earlier call."""

    step: Step


Argument = Union[Constant, Output, HasRun]


class Definition:
    def __init__(self, builder: Builder, steps: list[Step]) -> None:
        #: By the names of their parameters.
        self.arguments: dict[str, Argument] = {}
        #: The new names of the variables, by their names in the builder.
        self.variables: dict[str, str] = {}
        self.has_explicit_key = False
        #: Where a step with `idempotent=False` was added, if there is one.
        self._effect_line: str | None = None
        self._has_function = False

        self._prefix = builder.prefix
        self._variable_pattern = re.compile(rf"{builder.prefix}\w+")
        self._output_count = 0
        step_names = Names(["success", "fail"])
        self._step_names = {step.name: step_names.new(step.base_name) for step in steps}
        #: The steps of earlier calls that must end first.
        self.needs = [it for step in steps for it in step.needs.values() if self._is_external(it)]
        self._producers = {
            variable: producer
            for step in steps
            for variable, producer in step.producers.items()
            if self._is_external(producer)
        }
        self._parameter_names = Names(name for step in steps for name in _item_names(step.keys))

        self._steps = {self._step_names[step.name]: self._top_level_step(step) for step in steps}
        self._identifying_names: dict[str, None] = {}
        identifying_steps = _map_steps({"steps": self._steps}, self._identifying_entries)
        self._identity_of_steps = fingerprints.of_json(identifying_steps)
        is_keyed = self.has_explicit_key and not self._identifying_names
        if self._effect_line is not None and not is_keyed:
            raise outer_key_required(self._effect_line)
        #: Whether the call may have an effect that must not happen twice under its key.
        self.names_effect = is_keyed and self._may_have_effect()

        section = _map_steps({"steps": self._steps}, _without_key)
        if self._has_function and not is_keyed:
            section = _map_steps(section, _in_unkeyed_call)
        self.document = {**locations.with_search_path({}, builder.search_path), **section}
        # A task has one definition wherever it is called. Errors name the line of its first call.
        self.name = fingerprints.of_json({**self.document, **_map_steps(section, _without_line)})

    def for_call(
        self, arguments: dict[str, Argument], variables: dict[str, str], needs: list[Step]
    ) -> Definition:
        """The same definition, for a call whose steps differ only in these."""
        other = object.__new__(Definition)
        vars(other).update(vars(self), arguments=arguments, variables=variables, needs=needs)
        return other

    def identity(self, identify: Callable[[Argument], Any]) -> str:
        """A hash that equal calls share. `identify` returns the JSON for an argument."""
        arguments = [identify(self.arguments[name]) for name in self._identifying_names]
        # `after` passes no value, but the task may read what the earlier call has left behind.
        needs = [] if self.has_explicit_key else [identify(HasRun(it)) for it in self.needs]
        return fingerprints.of_json([self._identity_of_steps, arguments, needs])

    def _identifying_entries(self, step: dict[str, Any]) -> dict[str, Any]:
        entries = _without_scheduling(step)
        if KEY_ENTRY in step:
            entries = {key: it for key, it in entries.items() if key not in _ARGUMENT_ENTRIES}
            if self._may_have_effect():
                entries = {key: it for key, it in entries.items() if key in _EFFECT_ENTRIES}
            entries[KEY_ENTRY] = step[KEY_ENTRY].value
        self._identifying_names.update(dict.fromkeys(_parameters_in(entries)))
        return entries

    def _may_have_effect(self) -> bool:
        """What a dynamic function will call is not known yet."""
        return self._effect_line is not None or self._has_function

    def _is_external(self, step: Step) -> bool:
        return step.name not in self._step_names

    def _top_level_step(self, step: Step) -> dict[str, Any]:
        if step.is_finalizer and "needs" not in step.keys:
            raise PipelineError(
                f"`dg.{step.base_name}` at {step.keys[locations.LOCATION_KEY]} cannot be used in a"
                " function that waits for calls; write `try` with `except` or `finally`, which also"
                " runs after a cancel or a timeout"
            )
        if step.optional_output:
            # The function may ask for the result after the step has started.
            step.returns = [{"name": step.optional_output}]

        document: dict[str, Any] = step.document()
        self._rename_steps_in(document)
        section = _map_steps({"steps": {step.name: document}}, self._checked)
        document = dict(self._with_parameters(section["steps"][step.name], ""))

        # No edge leads from one call to another, so a condition passes on that a step was skipped.
        for need in step.needs.values():
            if need.is_skippable and self._is_external(need):
                name = self._add_argument("has_run", HasRun(need))
                terms = [f'params["{name}"]', document.get("when", "true")]
                document["when"] = _Text(" && ".join(terms), [name, *_parameters_in(terms[1])])
        return document

    def _rename_steps_in(self, document: dict[str, Any]) -> None:
        names = self._step_names
        if needs := [names[name] for name in document.pop("needs", ()) if name in names]:
            document["needs"] = needs
        if "on_failure" in document:
            document["on_failure"] = names[document["on_failure"]]
        if "when" in document:
            document["when"] = re.sub(
                r'(?<=steps\[")\w+', lambda it: names[it[0]], document["when"]
            )

    def _checked(self, step: dict[str, Any]) -> dict[str, Any]:
        line = step.get(locations.LOCATION_KEY, "")
        if CONTEXT_ARGUMENT in step.get("with", ()):
            self._has_function = True
        if step.get("idempotent") is False:
            self._effect_line = line

        if KEY_ENTRY in step:
            self.has_explicit_key = True
        elif step.get("idempotent") is False:
            raise PipelineError(
                f"the call at {line} has `idempotent=False`, so it needs a `key` by which it is"
                " recognized if this function starts again: `task.options(key=order_id)(...)`"
            )
        return step

    def _with_parameters(self, value: Any, entry: str) -> Any:
        """Rewrites a part of a document. A new parameter is named after the `entry` that has it."""
        if isinstance(value, Constant):
            name = self._add_argument(entry, value)
            return _Text(f"${name}", [name])
        if isinstance(value, str):
            return self._with_new_names(value, entry)
        if isinstance(value, list):
            return [self._with_parameters(item, entry) for item in value]
        if isinstance(value, dict):
            return {
                self._with_new_names(key, entry): self._with_parameters(item, key)
                for key, item in value.items()
            }
        return value

    def _with_new_names(self, text: str, entry: str) -> str:
        if self._prefix not in text:
            return text
        names = [self._new_name(it, entry) for it in self._variable_pattern.findall(text)]
        renamed = self._variable_pattern.sub(lambda it: self.variables[it[0]], text)
        return _Text(renamed, [name for name in names if name in self.arguments])

    def _new_name(self, variable: str, entry: str) -> str:
        if variable in self.variables:
            return self.variables[variable]
        if producer := self._producers.get(variable):
            name = self._add_argument(entry, Output(producer, variable))
        else:
            self._output_count += 1
            name = f"{self._prefix}{self._output_count}"
        self.variables[variable] = name
        return name

    def _add_argument(self, entry: str, argument: Argument) -> str:
        name = self._parameter_names.new(identifier(entry))
        self.arguments[name] = argument
        return name


def outer_key_required(line: str) -> PipelineError:
    return PipelineError(
        f"the task at {line} has `idempotent=False`, but is part of a call without a `key`, and"
        " could run twice if a function starts again; give a key to each pipeline and dynamic"
        " function around it that is awaited: `checkout.options(key=order_id)(...)`"
    )


class _Text(str):
    """Text in a definition, with the parameters that it mentions."""

    parameters: list[str]

    def __new__(cls, text: str, parameters: list[str]) -> _Text:
        self = super().__new__(cls, text)
        self.parameters = parameters
        return self


def _parameters_in(value: Any) -> Iterator[str]:
    if isinstance(value, _Text):
        yield from value.parameters
    elif isinstance(value, (dict, list)):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _parameters_in(item)


def _map_steps(
    section: dict[str, Any], change: Callable[[dict[str, Any]], dict[str, Any]]
) -> dict[str, Any]:
    """Applies `change` to a copy of each step, to the nested ones first."""
    steps = {}
    for name, original in section["steps"].items():
        step = dict(original)
        if "branch" in step:
            step["branch"] = _map_steps(step["branch"], change)
        if "branches" in step:
            step["branches"] = {key: _map_steps(it, change) for key, it in step["branches"].items()}
        steps[name] = change(step)
    return {"steps": steps}


def _without_scheduling(step: dict[str, Any]) -> dict[str, Any]:
    entries = {key: step[key] for key in sorted(step) if key not in _NOT_IN_IDENTITY}
    # A dynamic function also gets the options of its pipeline as an argument, for its own calls.
    if context := entries.get("with", {}).get(CONTEXT_ARGUMENT):
        defaults = _without_scheduling(context["defaults"])
        entries["with"] = {**entries["with"], CONTEXT_ARGUMENT: defaults}
    return entries


def _in_unkeyed_call(step: dict[str, Any]) -> dict[str, Any]:
    if context := step.get("with", {}).get(CONTEXT_ARGUMENT):
        step["with"] = {**step["with"], CONTEXT_ARGUMENT: {**context, IN_UNKEYED_CALL: True}}
    return step


def _without_key(step: dict[str, Any]) -> dict[str, Any]:
    step.pop(KEY_ENTRY, None)
    return step


def _without_line(step: dict[str, Any]) -> dict[str, Any]:
    step.pop(locations.LOCATION_KEY, None)
    return step


def _item_names(step: dict[str, Any]) -> Iterator[str]:
    """The variables of the maps in a step, which would hide parameters of the same names."""
    yield from step.get("matrix", ())
    if "iterate_as" in step:
        yield step["iterate_as"]
    sections = [step["branch"]] if "branch" in step else step.get("branches", {}).values()
    for section in sections:
        for nested in section["steps"].values():
            yield from _item_names(nested)
