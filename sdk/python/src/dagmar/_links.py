"""The links between steps: from `>>`, lists and handlers to `needs`, `next` and `on_failure`."""

from __future__ import annotations

import re
import warnings
from collections import Counter
from collections.abc import Collection
from typing import TYPE_CHECKING, Any, NamedTuple

from dagmar._errors import PipelineError
from dagmar._steps import Step, as_step, each

if TYPE_CHECKING:
    from dagmar._pipeline import Pipeline

#: A step that runs at the end of its group, which nothing leads to.
_CLOSING = re.compile(r"\b(always|failure)\s*\(")

#: Steps that end their group, which no other step follows.
_ENDS = ("success", "fail")


class Group(NamedTuple):
    """The steps of a pipeline, each with the keys that link it."""

    steps: list[tuple[Step, dict[str, Any]]]
    start: str


def connect(pipeline: Pipeline, around: Collection[Step] = ()) -> Group:
    """Finds all steps of a pipeline, and how they are linked. The steps `around` a handler do not
    become steps of it."""
    group = _Connecting(around)
    for step in pipeline.steps:
        group.add(step)
    group.complete()
    if any(step.needs is not None or _named(step) or step.named_by for step in pipeline.steps):
        group.follow_arrows()
        group.end_with(pipeline.steps)
        _warn_of_loose(pipeline, group.loose(pipeline.steps))
    else:
        group.follow_list(pipeline.steps)
        # Handlers can go on with steps of their own.
        group.follow_arrows()
    start = pipeline.start_at
    return Group([(step, group.keys(step)) for step in group.steps.values()], _name(start))


def _warn_of_loose(pipeline: Pipeline, names: list[str]) -> None:
    """Tells of steps whose writer may rely on the order of the list."""
    if names:
        start = "start at once, not at their" if names[1:] else "starts at once, not at its"
        named = ", ".join(f"`{name}`" for name in names[:3]) + (", …" if names[3:] else "")
        text = (
            f"{named} {start} place in the list, since other steps say what they run after; link"
            " such a step with `>>`, or confirm this with `needs=[]`"
        )
        warnings.warn_explicit(text, UserWarning, *pipeline._place)


def _name(target: Any) -> str:
    """The name of a step that is given by itself, by its name, or not at all."""
    return target if isinstance(target, str) else as_step(target).name if target else ""


def _named(step: Step) -> list[Any]:
    """The steps that this one names as those before or after it."""
    return [one for one in [step.next, *each(step.needs), *step.after] if one is not None]


class _Connecting:
    def __init__(self, around: Collection[Step]) -> None:
        self.around = around
        self.steps: dict[str, Step] = {}
        #: Ends of the same name, which are one here.
        self.same_ends: dict[str, list[Step]] = {}
        #: The names of steps that failures lead to.
        self.handlers: set[str] = set()
        #: The steps whose failure leads to a step.
        self.failing: dict[str, list[str]] = {}
        self.next: dict[str, str] = {}
        self.needs: dict[str, list[str]] = {}
        self.on_failure: dict[str, str] = {}

    def add(self, step: Step) -> None:
        """Adds a step, in the order in which steps are declared."""
        known = self.steps.setdefault(step.name, step)
        if known is step:
            return
        if known.kind == step.kind and step.kind in _ENDS:
            self.same_ends.setdefault(step.name, []).append(step)
        else:
            raise PipelineError(
                f"two steps are named `{step.name}`: at {known.line} and at {step.line}; give one"
                " of them another `name`, or make one step and use it in both places"
            )

    def complete(self) -> None:
        """Adds all steps that are connected with those in the list, and need not stand there."""
        seen = 0
        while seen < len(self.steps):
            new = list(self.steps.values())[seen:]
            seen += len(new)
            for step in new:
                for other in [*_named(step), *step.named_by]:
                    self._lead_to(other)
            # A handler ends where the steps around it begin, so these come first.
            if seen == len(self.steps):
                for step in list(self.steps.values()):
                    self._fail_to(step)

    def _lead_to(self, other: Any) -> None:
        if isinstance(other, str) or other in self.around:
            return
        step = as_step(other)
        known = self.steps.get(step.name)
        # A plain function means the step that calls it.
        if known is None or getattr(known, "dagmar_function", None) is not other:
            self.add(step)

    def _fail_to(self, step: Step) -> None:
        if step.on_failure is not None and step.name not in self.on_failure:
            self.on_failure[step.name] = name = self._handler(step.on_failure)
            self.handlers.add(name)
            self.failing.setdefault(name, []).append(step.name)

    def _handler(self, handler: Any) -> str:
        if not hasattr(handler, "steps"):
            self._lead_to(handler)
            return _name(handler)
        # A pipeline as a handler: its steps become steps of this one.
        handler.inside(known=())
        group = connect(handler, {*self.around, *self.steps.values()})
        for step, keys in group.steps:
            known = self.steps.get(step.name, step)
            if known is not step and known.kind == step.kind and step.kind in _ENDS:
                # Both pipelines have an end of this name, which are one here.
                continue
            self.add(step)
            self.next.update({step.name: keys["next"]} if "next" in keys else {})
            self.needs.update({step.name: keys["needs"]} if "needs" in keys else {})
        return group.start or group.steps[0][0].name

    def follow_list(self, steps: list[Step]) -> None:
        """Runs steps one after another."""
        line = [step for step in steps if self._is_in_line(step)]
        for step, count in Counter(line).items():
            if count > 1 and step.kind not in _ENDS:
                raise PipelineError(
                    f"the step `{step.name}` at {step.line} stands in the list {count} times, and"
                    " can run once; make further steps with other names"
                )
        for one, following in zip(line, line[1:]):
            self.next.setdefault(one.name, following.name)

    def _is_in_line(self, step: Step) -> bool:
        is_closing = _CLOSING.search(str(step._given().get("when", "")))
        return not (is_closing or step.name in self.handlers)

    def follow_arrows(self) -> None:
        """Turns each `>>` into `next` within a chain, and into `needs` where paths part or meet."""
        before = {name: self._before(name) for name in self.steps}
        followers = Counter(name for names in before.values() for name in names)
        for name, names in before.items():
            parts = any(followers[one] > 1 for one in names) and name not in self.handlers
            if names and (parts or self.steps[name].needs is not None):
                self.needs[name] = names
        for name, names in before.items():
            if name in self.needs:
                continue
            is_plain = self.steps[name].kind in _ENDS or name in self.handlers
            if len(names) < 2 or is_plain or len(set(map(self._head, names))) == 1:
                self.next.update((one, name) for one in names)
            else:
                self.needs[name] = names

    def end_with(self, steps: list[Step]) -> None:
        """Lets the first end in the list follow all steps that nothing else follows, but not the
        handlers of failures."""
        end = next((step.name for step in steps if step.kind in _ENDS), None)
        following: dict[str, list[str]] = {name: [] for name in self.steps}
        for name, step in self.steps.items():
            following[name] += filter(None, [_name(step.next) or self.next.get(name)])
            for before in self._needs(step):
                following.setdefault(before, []).append(name)
        if end is None or end in {*sum(following.values(), []), *self.handlers}:
            return
        handling = list(self.handlers)
        for name in handling:
            handling += [one for one in following.get(name, []) if one not in handling]
        for name, step in self.steps.items():
            is_last = not following[name] and step.kind not in _ENDS
            if is_last and name not in handling and self._is_in_line(step):
                self.next[name] = end

    def loose(self, steps: list[Step]) -> list[str]:
        """The steps behind the first one in a list that are linked with no other step."""
        named = {_name(one) for step in self.steps.values() for one in _named(step)}
        line = [step for step in steps if step.kind not in _ENDS and self._is_in_line(step)]
        silent = [step.name for step in line[1:] if step.needs is None and not _named(step)]
        return [name for name in silent if name not in named]

    def _needs(self, step: Step) -> list[str]:
        """The steps that must succeed before this one, as `needs` and arrows say."""
        names = [_name(one) for one in each(step.needs) if one is not None]
        return list(dict.fromkeys([*names, *self.needs.get(step.name, [])]))

    def _before(self, name: str) -> list[str]:
        """The steps of this group before one, as `>>` says."""
        ends = [self.steps[name], *self.same_ends.get(name, [])]
        before = [one for end in ends for one in end.after]
        return [one.name for one in before if self.steps.get(one.name) is one]

    def _head(self, name: str) -> str:
        """The first step of the chain that a step belongs to."""
        for _ in self.steps:
            before = self._before(name) or self.failing.get(name, [])
            if name in self.needs or not before:
                break
            name = before[0]
        return name

    def keys(self, step: Step) -> dict[str, Any]:
        """The keys that link a step in a pipeline file."""
        found: dict[str, Any] = {}
        if step.needs is not None or step.name in self.needs:
            found["needs"] = self._needs(step)
        following = self._following(step)
        if following:
            found["next"] = following
        if step.name in self.on_failure:
            found["on_failure"] = self.on_failure[step.name]
        return found

    def _following(self, step: Step) -> str:
        """The step after this one, or the end that this one leads to."""
        following = _name(step.next) or self.next.get(step.name, "")
        end = "fail" if step.terminate_with_failure else ""
        end = end or ("success" if step.terminate_with_success else "")
        if not end and step.kind not in _ENDS:
            return following
        other = self.steps.get(following)
        # Programs for Magnus list both ends behind the last step.
        if other is not None and other.kind not in _ENDS:
            raise PipelineError(
                f"`{other.name}` at {other.line} can never run, since `{step.name}` at {step.line}"
                f" ends the pipeline; put `{other.name}` before it, or remove one of them"
            )
        return end
