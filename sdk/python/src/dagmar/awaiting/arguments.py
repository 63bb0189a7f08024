"""The constant arguments of the steps that a dynamic function adds.

When a task is called, it is not yet known whether the function will wait. An argument is therefore
captured in a form that can be written into a generated section, or be sent with a call.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from dagmar.authoring.graph import Builder, Inputs, Step, escaped
from dagmar.awaiting import fingerprints
from dagmar.runtime import data, step_channel, step_values
from dagmar.runtime.values import REFERENCE_KEY

#: The argument that tells a dynamic function about the pipeline around it.
CONTEXT_ARGUMENT = "dagmar_section"
#: Its entry that says that a call around the function may not be recognized in a later attempt.
IN_UNKEYED_CALL = "in_unkeyed_call"
#: The entry of a step that holds the user's `key`. The engine never sees it.
KEY_ENTRY = "key"


@dataclass(frozen=True)
class Constant:
    """Takes the place of an encoded value in the document of a step."""

    encoded: Any

    def identity(self) -> Any:
        """The JSON that stands for it in the identity of a call."""
        return {"constant": _identity(self.encoded)}

    def with_stored_files(self) -> Any:
        return _with_stored_files(self.encoded)


@dataclass(frozen=True)
class ExplicitKey:
    """The option `key`, which identifies a call in place of its arguments."""

    value: Any


def inlined(document: Any) -> Any:
    """A document as the engine takes it from a function that has not waited."""
    if isinstance(document, Constant):
        return escaped(document.encoded)
    if not isinstance(document, dict):
        return document
    return {key: inlined(it) for key, it in document.items() if not isinstance(it, ExplicitKey)}


class _File(dict[str, Any]):
    """The encoding of a file or directory that is still on this machine."""

    _stored: Any = None

    def stored(self) -> Any:
        """The reference to its content in the store."""
        if self._stored is None:
            self._stored = step_values.store(dict(self), "argument")
        return self._stored


class _Object(dict[str, Any]):
    """The encoding of a pickled value."""

    fingerprint = ""


class CapturedInputs(Inputs):
    """Also notes the identity of each value, because the function may change it after the call."""

    def __init__(self, builder: Builder, step: Step, *, is_in_unkeyed_call: bool) -> None:
        super().__init__(builder, step)
        self._is_in_unkeyed_call = is_in_unkeyed_call
        self._files: dict[str, _File] = {}

    def entry_for_constant(self, name: str, encoded: Any) -> Any:
        if name != CONTEXT_ARGUMENT:
            return Constant(encoded)
        # The context names a variable, which must be renamed together with the steps.
        return {**encoded, IN_UNKEYED_CALL: True} if self._is_in_unkeyed_call else encoded

    def encode_path(self, location: str, kind: str) -> Any:
        from dagmar.runtime import staging

        if location not in self._files:
            file = self._files[location] = _File(super().encode_path(location, kind))
            # Any other file has just been copied, or is read-only.
            can_change = staging.is_in_scratch(location) and not staging.is_input(location)
            if can_change and step_channel.can_call():
                file.stored()
        return self._files[location]

    def _pickle(self, value: object, name: str, inline_bytes: int, view: Any = None) -> Any:
        encoded = _Object(super()._pickle(value, name, inline_bytes, view))
        if step_channel.can_call():
            encoded.fingerprint = fingerprints.of_object(value, self._identify_link)
        return encoded

    def _identify_link(self, link: Any) -> Any:
        return _identity(link._encode(self))


def as_plain_json(encoded: Any) -> Any:
    """What `CapturedInputs` has encoded, with the exact types that `values.decode` expects."""
    return _map_parts(as_plain_json, encoded)


def _identity(encoded: Any) -> Any:
    if isinstance(encoded, _File):
        return _identity(encoded.stored())
    if isinstance(encoded, _Object):
        return {"dagmar_fingerprint": encoded.fingerprint}
    if isinstance(encoded, dict) and REFERENCE_KEY in encoded:
        # Only what a task can see counts, and not where the data is stored.
        return {REFERENCE_KEY: data.key_of(encoded)}
    return _map_parts(_identity, encoded)


def _with_stored_files(encoded: Any) -> Any:
    if isinstance(encoded, _File):
        return encoded.stored()
    return _map_parts(_with_stored_files, encoded)


def _map_parts(function: Callable[[Any], Any], encoded: Any) -> Any:
    if isinstance(encoded, dict):
        return {key: function(item) for key, item in encoded.items()}
    if isinstance(encoded, list):
        return [function(item) for item in encoded]
    return encoded
