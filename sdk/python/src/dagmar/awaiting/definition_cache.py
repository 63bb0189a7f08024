"""Builds the definition of a call once for all calls that differ only in their arguments."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from typing import Any

from dagmar.authoring.graph import Builder, Step
from dagmar.awaiting.arguments import KEY_ENTRY, Constant, ExplicitKey
from dagmar.awaiting.definitions import Argument, Definition, Output

#: A function can give each of its calls other options.
_TEMPLATES_MAX = 256


class DefinitionCache:
    def __init__(self, builder: Builder, adapt: Callable[[dict[str, Any]], dict[str, Any]]) -> None:
        self._builder = builder
        self._adapt = adapt
        self._variable_pattern = re.compile(rf"({builder.prefix}\w+)")
        self._templates: dict[object, _Template] = {}

    def definition_of(self, steps: list[Step]) -> Definition:
        if len(steps) > 1 or not _has_shape(steps[0]):
            return self._build(steps)

        shape = _Shape(steps[0], self._variable_pattern)
        key = (shape.key, *self._builder.search_path)
        if key not in self._templates:
            if len(self._templates) == _TEMPLATES_MAX:
                self._templates.clear()
            self._templates[key] = _Template(self._build(steps), shape)
        return self._templates[key].fill(steps[0], shape)

    def _build(self, steps: list[Step]) -> Definition:
        definition = Definition(self._builder, steps)
        definition.document = self._adapt(definition.document)
        return definition


def _has_shape(step: Step) -> bool:
    """Whether `_Shape` covers all that decides the definition, and another call can share it."""
    if step.conditions or step.is_finalizer or step.optional_output or KEY_ENTRY in step.keys:
        return False
    return not any(need.is_skippable for need in step.needs.values())


class _Shape:
    """A step, taken apart into its constants, the names of its variables, and all the rest."""

    def __init__(self, step: Step, variable_pattern: re.Pattern[str]) -> None:
        #: In the order of the document, which is also that of `Definition.arguments`.
        self.constants: list[Constant] = []
        text = json.dumps([step.keys, step.returns], ensure_ascii=False, default=self._take_out)
        parts = variable_pattern.split(text)

        #: The variables, numbered in the order of their first use.
        self.variables: dict[str, int] = {}
        uses = []
        for variable in parts[1::2]:
            number = self.variables.setdefault(variable, len(self.variables))
            uses.append((number, variable in step.producers))
        self.key = (step.base_name, *parts[::2], *uses)

    def _take_out(self, value: object) -> object:
        if isinstance(value, ExplicitKey):
            return {"dagmar_key": value.value}
        if not isinstance(value, Constant):
            raise TypeError(f"an option cannot be of type {type(value).__name__}")
        self.constants.append(value)
        return {"dagmar_constant": None}


class _Template:
    """A definition without its arguments, which can be large."""

    def __init__(self, definition: Definition, shape: _Shape) -> None:
        self._definition = definition.for_call({}, {}, [])
        self._variable_names = [definition.variables[it] for it in shape.variables]
        self._constant_names = [
            name for name, it in definition.arguments.items() if isinstance(it, Constant)
        ]

    def fill(self, step: Step, shape: _Shape) -> Definition:
        arguments: dict[str, Argument] = dict(zip(self._constant_names, shape.constants))
        variables = dict(zip(shape.variables, self._variable_names))
        for variable, name in variables.items():
            if producer := step.producers.get(variable):
                arguments[name] = Output(producer, variable)
        return self._definition.for_call(arguments, variables, list(step.needs.values()))
