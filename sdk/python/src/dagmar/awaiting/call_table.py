"""The calls that one attempt of a function has made, and what it has learned about them.

The engine knows no edges between calls. A call that takes the results of others, its producers, is
kept here until they have ended. The caller provides the locking.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from enum import Enum, auto
from math import inf
from typing import Any

from dagmar.authoring.graph import Step
from dagmar.authoring.references import Variable
from dagmar.awaiting.arguments import Constant
from dagmar.awaiting.call_keys import CallKeys, Occurrence
from dagmar.awaiting.definitions import Argument, Definition, HasRun
from dagmar.awaiting.deliveries import DeliveryQueue
from dagmar.awaiting.occurrences import OCCURRENCES_ARGUMENT, StepLabels
from dagmar.errors import StepError
from dagmar.runtime import step_values
from dagmar.runtime.step_channel import Delivery, StepChannel
from dagmar.runtime.step_values import DeliveredValue


class State(Enum):
    WAITING_FOR_PRODUCERS = auto()
    SENT = auto()
    SUCCEEDED = auto()
    FAILED = auto()
    #: The function has cancelled the call, or one of its producers.
    CANCELLED = auto()


@dataclass(eq=False)
class Call:
    occurrence: Occurrence
    steps: list[Step]
    #: The names that its variables have in its definition.
    variables: dict[str, str]
    producers: list[Call]
    names_effect: bool
    #: One past the number of the last delivery that the function had seen when it made the call.
    ends_seen: int
    #: Those of its tasks, for the cache.
    labels: list[str]
    state: State = State.WAITING_FOR_PRODUCERS
    #: How it has ended. A call that never started has the failure of its producer.
    delivery: Delivery | None = None
    #: Whether the function has waited for it, or for a call that depends on it.
    is_awaited: bool = False
    is_sent: bool = False
    unfinished_producers: int = 0
    dependents: list[Call] = field(default_factory=list)
    on_end: list[Callable[[], None]] = field(default_factory=list)

    @property
    def key(self) -> str:
        return self.occurrence.key

    @property
    def has_ended(self) -> bool:
        return self.state not in (State.WAITING_FOR_PRODUCERS, State.SENT)


class CallTable:
    def __init__(self, channel: StepChannel, deliveries: DeliveryQueue) -> None:
        self._channel = channel
        self._deliveries = deliveries
        self._by_key: dict[str, Call] = {}
        self._by_step: dict[Step, Call] = {}
        self._unsent: dict[Call, Definition] = {}
        self._keys = CallKeys()
        self._labels = StepLabels()
        self._ends_seen = 0
        #: An end from this number on has come after the last line of the function.
        self._first_late_end = inf
        self._defined: set[str] = set()
        #: The steps of successful calls that a condition has skipped.
        self._skipped: set[Step] = set()

    def add(self, steps: list[Step], definition: Definition) -> Call:
        """Gives a call its key. It is not sent before `start`."""
        identity = definition.identity(self._identify)
        producers = self.calls_of(definition.needs)
        call = Call(
            self._keys.take(identity),
            steps,
            definition.variables,
            producers,
            names_effect=definition.names_effect,
            ends_seen=self._ends_seen,
            labels=self._labels.of_call(steps),
        )
        self._by_key[call.key] = call
        self._by_step.update(dict.fromkeys(steps, call))
        self._unsent[call] = definition
        for producer in call.producers:
            if not producer.has_ended:
                producer.dependents.append(call)
                call.unfinished_producers += 1
        return call

    def start(self, call: Call) -> None:
        if self._advance(call):
            self._announce_end(call)

    def cancel(self, call: Call) -> None:
        if call.has_ended:
            return
        if call.state is State.SENT:
            self._channel.cancel(call.key)
        call.state = State.CANCELLED
        self._announce_end(call)

    def abandon(self, calls: list[Call]) -> None:
        """Treats unfinished calls as cancelled, without telling the engine."""
        for call in calls:
            call.state = State.CANCELLED
        for call in calls:
            self._announce_end(call)

    def unfinished(self) -> list[Call]:
        return [call for call in self._by_key.values() if not call.has_ended]

    def end(self, delivery: Delivery) -> None:
        call = self._by_key[delivery.key]
        if call.has_ended:
            # The function has cancelled the call, and has already acted on that.
            return
        call.delivery = delivery
        self._ends_seen = max(self._ends_seen, delivery.number + 1)
        if delivery.status == "succeeded":
            call.state = State.SUCCEEDED
            for step in call.steps:
                if step.is_skippable and not self._meets_conditions(step):
                    self._skipped.add(step)
        else:
            call.state = State.FAILED
        self._announce_end(call)

    def note_end_of_body(self) -> None:
        self._first_late_end = self._ends_seen

    def report_exception(self, handling_step: Step | None, after_failure: list[Step]) -> None:
        """Reports the exception that ends the function, and a step that was added to handle it."""
        # A call that had not ended may be from a coroutine that knew nothing of the failure.
        later = self.calls_of(step for step in after_failure if step in self._by_step)
        calls = [it for it in later if it.delivery and it.delivery.number < self._first_late_end]
        if handling_step in self._by_step:
            calls.append(self._by_step[handling_step])
        keys = [call.key for call in calls if call.is_sent]
        self._channel.report_exception(keys[-1] if keys else None)

    def calls_of(self, steps: Iterable[Step]) -> list[Call]:
        return list(dict.fromkeys(self._by_step[step] for step in steps))

    def mark_awaited(self, calls: Iterable[Call]) -> None:
        pending = list(calls)
        while pending:
            call = pending.pop()
            if not call.is_awaited:
                call.is_awaited = True
                pending += call.producers

    def never_awaited(self) -> list[Call]:
        return [call for call in self.calls_of(self._by_step) if not call.is_awaited]

    def has_run(self, step: Step) -> bool:
        return step not in self._skipped

    def output(self, step: Step, variable: str) -> DeliveredValue | None:
        """An output of a successful call; None if its step was skipped."""
        if not self.has_run(step):
            return None
        call = self._by_step[step]
        assert call.delivery is not None
        value = call.delivery.values.get(call.variables[variable])
        if value is None:
            raise StepError(f"the call of `{step.base_name}` has succeeded without a result")
        return value

    def _advance(self, call: Call) -> bool:
        """Sends a call whose producers have ended. Returns true if it ends without being sent."""
        if call.state is not State.WAITING_FOR_PRODUCERS or call.unfinished_producers:
            return False
        for state in (State.FAILED, State.CANCELLED):
            if cause := next((it for it in call.producers if it.state is state), None):
                call.state = state
                call.delivery = cause.delivery
                return True
        self._send(call)
        return False

    def _send(self, call: Call) -> None:
        definition = self._unsent.pop(call)
        if definition.name not in self._defined:
            self._channel.define(definition.name, definition.document)
            self._defined.add(definition.name)

        arguments = {name: self._encoded(it) for name, it in definition.arguments.items()}
        arguments[OCCURRENCES_ARGUMENT] = call.labels
        producers = [producer.key for producer in call.producers]
        self._channel.call(
            call.key,
            definition.name,
            arguments,
            producers,
            definition.has_explicit_key,
            call.occurrence.repeats,
            call.ends_seen,
            any(step.is_unwinding for step in call.steps),
        )
        call.state = State.SENT
        call.is_sent = True
        after_producers = [it.delivery.number + 1 for it in call.producers if it.delivery]
        self._deliveries.expect_sent(call.key, max([call.ends_seen, *after_producers]))

        # The store has the arguments now. Their copies would fill the disk in a long loop.
        constants = [it.encoded for it in definition.arguments.values() if isinstance(it, Constant)]
        step_values.remove_copies(step_values.to_text(constants))

    def _announce_end(self, first: Call) -> None:
        # A chain of calls can be longer than Python's limit on recursion.
        ended = deque([first])
        while ended:
            call = ended.popleft()
            self._settle_key(call)
            for step in call.steps:
                # The arguments can be large, and a function can make many calls.
                step.keys.pop("with", None)
            for callback in call.on_end:
                callback()
            call.on_end.clear()
            for dependent in call.dependents:
                dependent.unfinished_producers -= 1
                if self._advance(dependent):
                    ended.append(dependent)

    def _settle_key(self, call: Call) -> None:
        """Notes what the end of a call means for the keys of later ones."""
        self._unsent.pop(call, None)
        if call.state is not State.SUCCEEDED:
            if call.names_effect and not call.is_sent:
                self._keys.give_back(call.occurrence)
                return
            if call.names_effect:
                self._keys.expect_repetition(call.occurrence)
        self._deliveries.expect(call.key)

    def _meets_conditions(self, step: Step) -> bool:
        return all(map(self._holds, [*step.needs.values(), *step.guards]))

    def _holds(self, guard: Step | Variable | bool) -> bool:
        if isinstance(guard, Step):
            return self.has_run(guard)
        if isinstance(guard, Variable):
            assert guard.step is not None
            value = self.output(guard.step, guard.name)
            return value is not None and value.encoded is True
        return guard

    def _identify(self, argument: Argument) -> Any:
        if isinstance(argument, Constant):
            return argument.identity()
        producer = self._by_step[argument.step]
        if isinstance(argument, HasRun):
            return [producer.key, producer.steps.index(argument.step)]
        return [producer.key, producer.variables[argument.variable]]

    def _encoded(self, argument: Argument) -> Any:
        if isinstance(argument, Constant):
            return argument.with_stored_files()
        if isinstance(argument, HasRun):
            return self.has_run(argument.step)
        value = self.output(argument.step, argument.variable)
        return None if value is None else value.encoded
