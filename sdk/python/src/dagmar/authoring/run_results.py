"""`dg.ref`: a value that is the result of another run. See `common/types/src/reference.rs`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from dagmar.authoring.context import BUILDER
from dagmar.errors import PipelineError
from dagmar.runtime.values import Encoder, Link

if TYPE_CHECKING:
    from datetime import timedelta

_KEY = "dagmar_ref"
_NO_DEFAULT: Any = ...


class RunResult(Link):
    """What `dg.ref` returns outside the body of a pipeline."""

    def __init__(self, source: str, mapping: dict[str, Any], default: Any) -> None:
        self._source = source
        #: The offset and the window, where they are given.
        self._mapping = mapping
        self.default = default

    @property
    def has_default(self) -> bool:
        return self.default is not _NO_DEFAULT

    def encoded(self, default: Any) -> dict[str, Any]:
        """The value for the engine. `default` is the encoded default, if there is one."""
        from dagmar.authoring.options import plain

        value = {_KEY: self._source, **plain(self._mapping)}
        return {**value, "default": default} if self.has_default else value

    def in_pipeline(self) -> Any:
        """Adds a hidden parameter to the pipeline that is being built, and refers to it."""
        from dagmar.authoring.graph import has_references
        from dagmar.authoring.references import Reference, Variable

        builder = BUILDER.get()
        # A section of `@dg.dynamic` is built when its run has started, and has its parameters.
        if builder is None or builder.prefix:
            raise PipelineError(
                f"{self!r} is resolved when a run starts, so it has no value here; make it an"
                " argument of the pipeline, and pass that on"
            )
        if self.has_default and has_references(builder, self.default):
            raise PipelineError(f"the default of {self!r} must be a constant")

        default = builder.encoder().encode(self.default, "default") if self.has_default else None
        name = builder.constant(self.encoded(default), always=True)
        assert name is not None
        return Reference(Variable(name, builder.root))

    def _encode(self, encoder: Encoder) -> Any:
        return self.in_pipeline()._encode(encoder)

    def __bool__(self) -> bool:
        raise PipelineError(f"{self!r} has no value until a run starts; pass it to a task")

    def __format__(self, specification: str) -> str:
        raise PipelineError(f"{self!r} has no value until a run starts; pass it to a task")

    def __repr__(self) -> str:
        mapping = "".join(f", {key}={value!r}" for key, value in self._mapping.items())
        default = f", default={self.default!r}" if self.has_default else ""
        return f"dg.ref({self._source!r}{mapping}{default})"


def ref(
    source: str,
    /,
    *,
    offset: int | str | timedelta | None = None,
    window: int | str | timedelta | None = None,
    default: Any = ...,
) -> Any:
    """The result of another run. Use it as an argument or a default of a pipeline, or in its body.

    `source` is a pipeline, for its partitions that match this run's, `"train@latest"` for a
    pipeline's latest success, or an alias such as `"churn@prod"`. Add `/STEP` for the output of a
    step. `offset=-1` selects the previous partition, and `window="7d"` a list of partitions.
    `default` applies if there is nothing to refer to yet.
    """
    if not isinstance(source, str):
        raise PipelineError('`dg.ref` takes a name, such as "orders" or "churn@prod"')
    given = {"offset": offset, "window": window}
    mapping = {key: value for key, value in given.items() if value is not None}
    result = RunResult(source, mapping, default)
    return result if BUILDER.get() is None else result.in_pipeline()


def is_given_as_text(json: str, text: str | None, origin: str) -> bool:
    """Whether a value from the command line or a file is a reference, which the engine reads."""
    is_short_form = origin == "-p" and text is not None and text.startswith("ref:")
    return is_short_form or json.startswith(f'{{"{_KEY}": ')
