"""The method `map` of tasks and pipelines, and its static types."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, overload

if TYPE_CHECKING:
    from collections.abc import Generator, Iterable
    from typing import Literal, NoReturn, Protocol, TypeVar, Union

    from dagmar.authoring.maps import Combinations
    from dagmar.files import Dir

    A = TypeVar("A")
    B = TypeVar("B")
    F = TypeVar("F")
    R = TypeVar("R")
    A_contra = TypeVar("A_contra", contravariant=True)
    B_contra = TypeVar("B_contra", contravariant=True)
    R_co = TypeVar("R_co", covariant=True)

    Allowance = Union[bool, int, Literal["all"]]

    class Future(Protocol[R_co]):
        """The type that the mypy plugin gives to a call that is waited for."""

        def __await__(self) -> Generator[Any, None, R_co]: ...
        def result(self) -> R_co: ...
        def cancel(self) -> bool: ...

    class Returns(Protocol[R_co]):
        def __call__(self, *args: Any, **kwargs: Any) -> R_co: ...

    class TakesOne(Protocol[A_contra, R_co]):
        def __call__(self, a: A_contra, /, *args: Any, **kwargs: Any) -> R_co: ...

    class TakesTwo(Protocol[A_contra, B_contra, R_co]):
        def __call__(self, a: A_contra, b: B_contra, /, *args: Any, **kwargs: Any) -> R_co: ...

    class TakesMore(Protocol[R_co]):
        def __call__(self, a: Any, b: Any, c: Any, /, *args: Any, **kwargs: Any) -> R_co: ...


class Mappable:
    """Something that can be called once for each item.

    Types cannot express "the first argument that is not fixed", so the overloads accept the type of
    either of two arguments, and any items for a function that has more.
    """

    __slots__ = ()

    # fmt: off
    @overload
    def map(
        self: Returns[R], items: Iterable[Any] | Combinations | Dir, /, *, fill: F,
        allow_failures: Allowance, max_parallel: int = ..., batch: int = ...,
        fail_fast: bool = ..., stream: bool = ..., **fixed: Any,
    ) -> list[R | F]: ...

    @overload
    def map(
        self: Returns[R], items: Combinations | Dir, /, *, allow_failures: Allowance = ...,
        max_parallel: int = ..., batch: int = ..., fail_fast: bool = ..., fill: NoReturn = ...,
        stream: bool = ..., **fixed: Any,
    ) -> list[R]: ...

    @overload
    def map(
        self: Returns[R], items: Iterable[Any], /, *, batch: int, allow_failures: Allowance = ...,
        max_parallel: int = ..., fail_fast: bool = ..., fill: NoReturn = ..., stream: bool = ...,
        **fixed: Any,
    ) -> list[R]: ...

    @overload
    def map(
        self: TakesMore[R], items: Iterable[Any], /, *, allow_failures: Allowance = ...,
        max_parallel: int = ..., fail_fast: bool = ..., fill: NoReturn = ..., stream: bool = ...,
        **fixed: Any,
    ) -> list[R]: ...

    @overload
    def map(
        self: TakesTwo[A, B, R], items: Iterable[A | B], /, *, allow_failures: Allowance = ...,
        max_parallel: int = ..., fail_fast: bool = ..., fill: NoReturn = ..., stream: bool = ...,
        **fixed: Any,
    ) -> list[R]: ...

    @overload
    def map(
        self: TakesOne[A, R], items: Iterable[A], /, *, allow_failures: Allowance = ...,
        max_parallel: int = ..., fail_fast: bool = ..., fill: NoReturn = ..., stream: bool = ...,
        **fixed: Any,
    ) -> list[R]: ...
    # fmt: on

    def map(self: Any, /, *items: Any, **keywords: Any) -> Any:
        """Calls this for each item, in parallel, and returns the list of the results.

        Each item is passed as the first argument that is not among the keywords. With `dg.grid` or
        `dg.zip`, it sets several arguments by name. The keywords `allow_failures`, `fill`,
        `max_parallel`, `batch`, `fail_fast` and `stream` are options of the map. Outside of a
        run, this is a loop.

        With `stream=True`, each item starts as soon as a generator has yielded it, or another map
        has computed it.

        With `allow_failures`, failed items are left out, so the list can be shorter than the items.
        Add `fill=None`, or any other value, to put that in their places and keep all positions.
        """
        from dagmar.authoring import maps

        return maps.apply(self, items, keywords)
