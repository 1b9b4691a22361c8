"""A sequence of steps as a text, such as ``routed edit_table:check!3 resize_down&backup undo lose:storage+cassandra``.

| part | meaning |
|---|---|
| first words | any of `TRAITS` |
| ``NAME:VARIANT`` | an operation; see `support.lifecycle.operations.VARIANTS` |
| ``!3``, ``!1.5s`` | its command is killed at the third failpoint, or after that time, and then repeated |
| ``&NAME`` | another operation begins while it runs |
"""

import re
from dataclasses import dataclass

from support.lifecycle.operations import OPERATIONS, VARIANTS
from support.lifecycle.sites import Kill

TRAITS = {
    "routed": "the deployment begins with task topics",
    "identity": "the table of events has one",
    "files": "even few rows are in files. Otherwise, the checkpoints have them, and they outlast the storage",
    "faults": "there are several workers and sinks, and the simulation's random faults",
}
_STEP = re.compile(
    r"(?P<name>\w+)(:(?P<variant>[\w+]+))?(!((?P<seconds>[\d.]+)s|(?P<failpoints>\d+)))?(&(?P<overlapping>\w+))?"
)


@dataclass(frozen=True)
class Step:
    name: str
    variant: str
    kill: Kill | None = None
    overlapping: str = ""

    def __str__(self) -> str:
        text = f"{self.name}:{self.variant}" if self.variant else self.name
        if self.kill:
            text += f"!{self.kill.failpoints}" if self.kill.failpoints else f"!{self.kill.seconds}s"
        return f"{text}&{self.overlapping}" if self.overlapping else text


@dataclass(frozen=True)
class StepSequence:
    traits: tuple[str, ...]
    steps: tuple[Step, ...]

    def __str__(self) -> str:
        return " ".join([*self.traits, *map(str, self.steps)])


def parse_sequence(text: str) -> StepSequence:
    words = text.split()
    return StepSequence(
        tuple(word for word in words if word in TRAITS), tuple(parse_step(word) for word in words if word not in TRAITS)
    )


def parse_step(text: str) -> Step:
    parts = _STEP.fullmatch(text)
    if parts is None or parts["name"] not in OPERATIONS:
        raise ValueError(f"{text} is no step: the operations are {', '.join(OPERATIONS)}")
    variants = VARIANTS[OPERATIONS[parts["name"]]]
    variant = parts["variant"] or variants[0]
    if set(variant.split("+")) not in [set(known.split("+")) for known in variants]:
        raise ValueError(f"{text} is no step: the variants are {', '.join(variants)}")
    is_killed = parts["failpoints"] or parts["seconds"]
    kill = Kill(int(parts["failpoints"] or 0), float(parts["seconds"] or 0)) if is_killed else None
    return Step(parts["name"], variant, kill, parts["overlapping"] or "")
