"""Builds data frames that compare the items of a map, the steps of a run, or runs."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from typing import Any

from dagmar.client.stored import Store, view
from dagmar.errors import Error
from dagmar.runtime import values
from dagmar.runtime.values import EXPRESSION_KEY, OBJECT_KEY, REFERENCE_KEY

#: The values of one row by column, in groups such as `argument` and `metric`.
Row = Mapping[str, Mapping[str, Any]]

#: The group whose columns always have their plain names.
OWN = ""

_SCALARS = (type(None), bool, int, float, str)


def pandas() -> Any:
    try:
        import pandas
    except ModuleNotFoundError as error:
        if error.name != "pandas":
            raise
        raise Error("data frames need pandas; install it with `pip install pandas`") from None
    return pandas


def data_frame(
    rows: Sequence[Row], index: Sequence[Any] | None = None, index_name: str = ""
) -> Any:
    """Of several columns with one name, the later ones are `GROUP.NAME`, unless they are equal."""
    groups = list(dict.fromkeys(group for row in rows for group in row))
    columns: dict[tuple[str, str], list[Any]] = {}
    for group in groups:
        for name in dict.fromkeys(name for row in rows for name in row.get(group, ())):
            columns[group, name] = [row.get(group, {}).get(name) for row in rows]

    owners = {name: group for group, name in columns if group == OWN}
    named = {}
    for (group, name), column in columns.items():
        owner = owners.setdefault(name, group)
        if owner == group:
            named[name] = column
        elif not _repeats(column, columns[owner, name]):
            named[f"{group}.{name}"] = column
    labels = None if index is None else pandas().Index(index, name=index_name)
    return pandas().DataFrame(named, index=labels)


def argument_cells(store: Store, stored: Mapping[str, Any]) -> dict[str, Any]:
    """Scalars as they are, and views of other values. No data is downloaded."""
    return {name: _argument_cell(store, value) for name, value in stored.items()}


def result_cells(store: Store, results: Sequence[Any]) -> list[dict[str, Any]]:
    """For each stored result: the scalar fields of a record, or else one cell `result`."""
    shells = [_without_data(store.expand(result)) for result in results]
    store.fetch(shells)
    return [_result_cells(store, shell) for shell in shells]


def _repeats(column: list[Any], other: list[Any]) -> bool:
    return all(value is None or value == other[row] for row, value in enumerate(column))


def _argument_cell(store: Store, stored: Any) -> Any:
    is_encoded = isinstance(stored, dict) and (EXPRESSION_KEY in stored or OBJECT_KEY in stored)
    if is_encoded and not any(values.references(stored)):
        value = _scalar(_load_or_view(store, stored))
        if isinstance(value, _SCALARS):
            return value
    return view(stored)


def _result_cells(store: Store, stored: Any) -> dict[str, Any]:
    if stored is None:
        return {}
    value = _load_or_view(store, stored)
    fields = {str(name): _scalar(field) for name, field in _fields(value).items()}
    cells = {name: field for name, field in fields.items() if isinstance(field, _SCALARS)}
    return cells or {"result": _scalar(value) if _is_scalar(value) else view(stored)}


def _load_or_view(store: Store, stored: Any) -> Any:
    try:
        return store.load(stored)
    except (ImportError, AttributeError):
        # This program lacks the class, which must not cost the rest of the table.
        return view(stored)


def _without_data(stored: Any) -> Any:
    """Puts views in place of files, and of stored objects that have no fields, such as arrays."""
    if values.is_reference(stored):
        is_needed = stored[REFERENCE_KEY] == "object" and _may_have_fields(stored.get("type", ""))
        return stored if is_needed else view(stored)
    if isinstance(stored, dict):
        return {key: it if key == "pickle" else _without_data(it) for key, it in stored.items()}
    return [_without_data(item) for item in stored] if isinstance(stored, list) else stored


def _may_have_fields(type_name: str) -> bool:
    module, _, name = type_name.rpartition(".")
    cls = getattr(sys.modules.get(module), name, None)
    if not isinstance(cls, type):
        return True
    markers = ("__dataclass_fields__", "_fields", "model_fields")
    return issubclass(cls, Mapping) or any(hasattr(cls, marker) for marker in markers)


def _fields(value: Any) -> Mapping[Any, Any]:
    if isinstance(value, Mapping):
        return value
    for attribute in ("__dataclass_fields__", "_fields", "model_fields"):
        if names := getattr(type(value), attribute, None):
            return {name: getattr(value, name, None) for name in names}
    return {}


def _is_scalar(value: Any) -> bool:
    return isinstance(_scalar(value), _SCALARS)


def _scalar(value: Any) -> Any:
    """The Python equivalent of a scalar of numpy or a tensor library; else the value itself."""
    return value.item() if getattr(value, "ndim", None) == 0 else value
