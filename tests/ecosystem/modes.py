"""The ways in which Dagmar can start a program."""

from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class Mode:
    name: str
    #: Whether the step calls `main.main`, instead of running the program's command.
    is_function: bool = True
    is_forked: bool = False
    #: The key of this name, unless the step leaves it out.
    warm: bool | list[str] | None = None
    is_traced: bool = False
    #: The key of this name, unless the step leaves it out.
    reuse: bool | None = None
    is_on_cluster: bool = False

    @property
    def is_resident(self) -> bool:
        return self.reuse is True

    @property
    def shares_short_calls(self) -> bool:
        return self.is_forked and self.reuse is None and not self.is_traced

    def __str__(self) -> str:
        return self.name

    def step(self, command: str) -> dict[str, Any]:
        step: dict[str, Any] = {"command": command}
        if self.is_function:
            step = {"command_type": "python", "command": "main.main"}
        if self.is_traced:
            step["trace"] = True
        if self.reuse is not None:
            step["reuse"] = self.reuse
        if self.warm is not None:
            step["warm"] = self.warm
        return step


PLAIN_COMMAND = Mode("plain_command", is_function=False)
PLAIN_FUNCTION = Mode("plain_function", is_forked=True)
TRACED_COMMAND = Mode("traced_command", is_function=False, is_traced=True)
TRACED_FUNCTION = Mode("traced_function", is_forked=True, is_traced=True)
RESIDENT = Mode("resident", is_forked=True, reuse=True)
CLUSTER_COMMAND = Mode("cluster_command", is_function=False, is_on_cluster=True)
CLUSTER_FUNCTION = Mode("cluster_function", is_forked=True, is_on_cluster=True)

#: Every program runs in these.
MODES = [
    PLAIN_COMMAND,
    PLAIN_FUNCTION,
    TRACED_COMMAND,
    TRACED_FUNCTION,
    RESIDENT,
    CLUSTER_COMMAND,
    CLUSTER_FUNCTION,
]

#: Probes are cheap, and run in further combinations.
ALL_MODES = [
    *MODES,
    Mode("unshared_function", is_forked=True, reuse=False),
    Mode("cold_function", warm=False),
    Mode("warm_function", is_forked=True, warm=["idna"]),
    Mode("traced_cold", warm=False, is_traced=True),
    Mode("traced_resident", is_forked=True, is_traced=True, reuse=True),
    Mode("cluster_traced", is_forked=True, is_traced=True, is_on_cluster=True),
    Mode("cluster_resident", is_forked=True, reuse=True, is_on_cluster=True),
]
