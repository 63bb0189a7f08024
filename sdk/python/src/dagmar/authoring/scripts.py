"""Steps that run a shell script or a notebook."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from dagmar.authoring import hints
from dagmar.authoring.context import one_call, required_builder
from dagmar.authoring.graph import Builder, Step, check_positions, has_references
from dagmar.authoring.options import CallOptions, check_task_options, merge
from dagmar.authoring.parameters import KINDS, unparsed
from dagmar.authoring.references import Completion, Reference, Variable, node_of
from dagmar.errors import PipelineError
from dagmar.files import Dir, File
from dagmar.runtime.calls import OUTPUT_VARIABLES

if TYPE_CHECKING:
    from typing_extensions import Self, Unpack

#: Options that only the steps of functions have.
_FUNCTION_OPTIONS = ("reuse", "warm", "concurrency")


class _Script:
    _form: str

    def __init__(self, options: Mapping[str, Any]) -> None:
        self._options = options

    def options(self, **options: Unpack[CallOptions]) -> Self:
        """The same kind of step with the options of a task."""
        check_task_options(f"`{self._form}.options`", options, CallOptions)
        return type(self)(merge(self._options, options))

    @one_call
    def _add(
        self,
        name: str,
        keys: dict[str, Any],
        returns: str | Sequence[str] | Mapping[str, Any],
        inputs: Mapping[str, Any],
    ) -> Any:
        builder, options = required_builder(self._form), dict(self._options)
        if isinstance(keys["command"], Reference):
            raise PipelineError(
                f"`{self._form}` takes constant text; pass values as keywords, which it receives as"
                " variables"
            )
        check_positions(self._form, list(inputs.values()))
        name, after = options.pop("name", name), options.pop("after", None)
        arguments = {**inputs, **_evaluated(builder, name, inputs, options)}
        options = builder.task_keys(options)
        keys.update({key: options[key] for key in options if key not in _FUNCTION_OPTIONS})
        step = builder.add_step(name, keys, after)
        encoder = builder.inputs(step)
        is_python = keys.get("command_type") == "notebook"
        step.keys["with"] = (encoder.call_arguments if is_python else encoder.arguments)(arguments)
        if not isinstance(returns, Mapping):
            returns = dict.fromkeys([returns] if isinstance(returns, str) else returns, Any)
        results, renamed = [], {}
        for variable, hint in returns.items():
            if not (variable.isidentifier() and variable.isascii()):
                raise PipelineError(f"`returns` takes the names of variables, not {variable!r}")
            output, cls = builder.variable_name(variable), hints.class_of(hint)
            step.returns.append({"name": output, **self._declaration(cls)})
            results.append(Reference(Variable(output, step.scope, step), hint))
            if output != variable:
                renamed[output] = variable
        if renamed:
            self._rename(step, renamed)
        if not results:
            return Reference(Completion([step]), hints.NONE)
        return results[0] if len(results) == 1 else tuple(results)

    def _declaration(self, cls: type | None) -> dict[str, str]:
        raise NotImplementedError

    def _rename(self, step: Step, variables: dict[str, str]) -> None:
        """Gives each of these outputs the value of a variable with another name."""
        raise NotImplementedError


def _evaluated(
    builder: Builder, name: str, inputs: Mapping[str, Any], options: Mapping[str, Any]
) -> dict[str, Reference]:
    """A script cannot evaluate the expressions among its inputs, so a step before it does."""
    keys = [key for key, value in inputs.items() if not isinstance(node_of(value), Variable)]
    keys = [key for key in keys if has_references(builder, inputs[key])]
    if not keys:
        return {}
    parts = [inputs[key] for key in keys]
    return dict(zip(keys, builder.evaluate_together(parts, "_".join([name, *keys]), options)))


class Shell(_Script):
    _form = "dg.shell"

    def __call__(
        self,
        script: str,
        /,
        *,
        returns: str | Sequence[str] | Mapping[str, Any] = (),
        **inputs: Any,
    ) -> Any:
        """Runs a shell script, which receives the keywords as variables.

        `returns` names variables that the script sets, optionally with their types:
        `{"rows": int, "table": dg.File}`. Several of them are returned as a tuple.
        """
        texts = {name: unparsed(value) for name, value in inputs.items()}
        return self._add("shell", {"command": script}, returns, texts)

    def _declaration(self, cls: type | None) -> dict[str, str]:
        return {"type": KINDS[cls]} if cls in KINDS else {}

    def _rename(self, step: Step, variables: dict[str, str]) -> None:
        lines = [f'{output}="${{{variable}?}}"' for output, variable in variables.items()]
        step.keys["command"] = "\n".join([step.keys["command"].rstrip(), *lines])


class Notebook(_Script):
    _form = "dg.notebook"

    def __call__(
        self,
        path: str | os.PathLike[str],
        /,
        *,
        returns: str | Sequence[str] | Mapping[str, Any] = (),
        **inputs: Any,
    ) -> Any:
        """Runs a notebook. The keywords and `returns` are its variables, as for `shell`."""
        name = os.path.splitext(os.path.basename(path))[0]
        keys = {"command_type": "notebook", "command": os.fspath(path), "convert_values": False}
        return self._add(name, keys, returns, inputs)

    def _declaration(self, cls: type | None) -> dict[str, str]:
        return {"type": KINDS[cls]} if cls in (File, Dir) else {}

    def _rename(self, step: Step, variables: dict[str, str]) -> None:
        step.keys["with"][OUTPUT_VARIABLES] = variables


shell = Shell({})
notebook = Notebook({})
# `help` shows the docstring of the class for an instance.
Shell.__doc__ = Shell.__call__.__doc__
Notebook.__doc__ = Notebook.__call__.__doc__
