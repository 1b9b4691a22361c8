"""Simulated runs: a seed determines the topology, the messages and the faults."""

import random
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, fields
from hashlib import blake2b
from typing import Any

from fluvial.base.formats.durations import DAY_MS
from fluvial.testing import simulation
from fluvial.testing.loop import Trace
from fluvial.testing.simulation import Message, Simulation
from support.simulated.checks import AllChecks
from support.simulated.long_plans import START_MS
from support.simulated.topologies import SOURCE, TOPOLOGIES, deployment

MAX_SHOWN = 8
VALUES = (0.1, 0.2, 0.3, 1.0, 3.0, -0.0, 1e-9, None)
# A clock that is so far ahead makes an event a dead letter, however long it takes to send it.
FAST_CLOCK_MS = 3_600_000
BugPatch = Callable[[], AbstractContextManager[object]]


@dataclass(frozen=True, slots=True)
class DeviceMessage:
    """An event, or bytes that are not one, sent ``copies`` times."""

    at: float
    event: dict[str, Any]
    copies: int = 1
    garbage: bytes | None = None

    @property
    def is_bad(self) -> bool:
        """Whether workers must reject it."""
        return self.garbage is not None or self.event["event_time"] > START_MS + FAST_CLOCK_MS // 2


@dataclass(frozen=True, slots=True)
class Plan(simulation.Plan):
    """The plan of a run with its messages."""

    topology: str
    messages: tuple[DeviceMessage, ...]

    def __str__(self) -> str:
        return f"{self.topology}, {len(self.messages)} messages in {simulation.Plan.__str__(self)}"


def draw_plan(seed: int) -> Plan:
    """Return the plan of a seed."""
    base, rng = simulation.draw_plan(seed), random.Random(-seed - 1)
    return Plan(
        **{f.name: getattr(base, f.name) for f in fields(base)},
        topology=rng.choice(list(TOPOLOGIES)),
        messages=tuple(_messages(rng, base.duration)),
    )


def _messages(rng: random.Random, duration: float) -> list[DeviceMessage]:
    devices = [f"d{i}" for i in range(rng.choice([1, 3, 6, 10]))]
    age_ms = {
        d: rng.choice([0, 0, 0, rng.choice([DAY_MS - 20_000, 2 * DAY_MS]) if i else 0]) for i, d in enumerate(devices)
    }
    sequence = dict.fromkeys(devices, 0)
    messages = []
    for at in sorted(rng.uniform(0, duration) for _ in range(rng.choice([15, 30, 45, 80]))):
        device, anomaly = rng.choice(devices), rng.random()
        sequence[device] += 1
        event = {
            "device": device,
            "event_time": START_MS + int(at * 1000) - age_ms[device],
            "value": rng.choice(VALUES),
            "sequence": sequence[device],
            "items": [rng.choice("abc") for _ in range(rng.randint(0, 3))],
        }
        event["event_time"] -= rng.randint(0, rng.choice([0, 0, 500, 3_000, 9_000, 25_000]))
        if anomaly < 0.02:
            event["event_time"] += FAST_CLOCK_MS
        garbage = b"\0\0\0\0\1\x02" if 0.03 < anomaly < 0.05 else None
        messages.append(DeviceMessage(at, event, 2 if 0.05 < anomaly < 0.15 else 1, garbage))
    return messages


def simulated(plan: Plan, trace: Trace | None = None, kind: type[Simulation] = Simulation) -> Simulation:
    """Return the simulation of a plan, which has not run yet."""
    d = deployment(plan.topology)
    write = d.writer(SOURCE).write
    return kind(
        plan,
        d,
        SOURCE,
        [Message(m.at, m.event["device"].encode(), m.garbage or write(m.event), m.copies) for m in plan.messages],
        start_ms=START_MS,
        trace=trace,
    )


@dataclass(frozen=True, slots=True)
class Outcome:
    """Result of a run. Every repetition of the run has the same ``digest``."""

    plan: Plan
    violations: list[str]
    digest: str
    log: list[str]

    def __str__(self) -> str:
        n, seed = len(self.violations), self.plan.seed
        lines = [
            f"seed {seed}: {n} violation{'s' * (n != 1)}; repeat with: pytest tests/simulation --seed {seed}",
            str(self.plan),
            *self.violations[:MAX_SHOWN],
            *([f"… and {n - MAX_SHOWN} more"] if n > MAX_SHOWN else []),
        ]
        return "\n".join(["\n  ".join(lines), *self.log])


def run_seed(seed: int, *, keep_log: bool = False) -> Outcome:
    """Run the plan of a seed."""
    return run_plan(draw_plan(seed), keep_log=keep_log)


def run_plan(plan: Plan, *, keep_log: bool = False, bug: BugPatch = nullcontext) -> Outcome:
    """Run a plan; ``bug`` is a context manager that patches a bug into the product."""
    trace = Trace()
    simulation = simulated(plan, trace)
    with bug():
        simulation.run()
    digest = blake2b("".join(trace.lines).encode(), digest_size=8).hexdigest()
    bad_values = {sent.value for sent, drawn in zip(simulation.messages, plan.messages, strict=True) if drawn.is_bad}
    return Outcome(plan, list(AllChecks(simulation, bad_values).all()), digest, trace.lines if keep_log else [])
