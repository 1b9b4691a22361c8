"""`simulate`: runs views on simulated servers that fail, and compares everything that they have stored with their queries.

Each violation is one line that begins with the number of its invariant, as in tests/README.md. I1: acknowledged events are in the
log. I3: no row changes back to an older version. I5: the events of a key stay in order. I6: no process fails or gets stuck.
`ViewChecks` adds the checks of each view.
"""

import logging
from collections.abc import Iterator, Mapping
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fluvial.base.formats.avro.schema import SCHEMA_DIR
from fluvial.errors import PipelineError
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.testing.inputs import TopicInput
from fluvial.testing.loop import Trace
from fluvial.testing.memory import Deployment, milliseconds
from fluvial.testing.running import plan_declared
from fluvial.testing.simulation import PARTITIONS, Message, Simulation, draw_plan
from fluvial.testing.view_checks import ViewChecks

if TYPE_CHECKING:
    from fluvial import Pipeline

MAX_SHOWN = 5


class Checks:
    """The checks of one finished run."""

    def __init__(self, simulation: Simulation) -> None:
        self.simulation = simulation

    def all(self) -> Iterator[str]:
        """Yield all violations."""
        s = self.simulation
        yield from (f"I6: {problem}" for problem in (*filter(None, [s.stuck]), *s.unexpected_exits, *s.loop.crashes))
        if s.stuck is not None:
            return
        yield from self.acknowledged()
        yield from (f"I3: {regression}" for regression in s.watch.regressions)
        for view in s.deployment.catalog.views:
            yield from ViewChecks(s, view).all()

    def acknowledged(self) -> Iterator[str]:
        """Check that all acknowledged messages are in the log, and the first copies of each key's messages in order."""
        for topic in self.simulation.topics:
            yield from self._acknowledged_in(topic)

    def _acknowledged_in(self, topic: str) -> Iterator[str]:
        s = self.simulation
        logged = {(r.key, r.value): None for log in s.kafka.topics[topic] for r in log.records}
        for m in s.acknowledged:
            if (m.topic or s.topic) == topic and (m.key, m.value) not in logged:
                yield f"I1: {m} was acknowledged but is not in the log"
        sent: dict[tuple[bytes | None, bytes | None], int] = {}
        for i, m in enumerate(s.messages):
            sent.setdefault((m.key, m.value), i)
        newest: dict[bytes | None, int] = {}
        for key, value in logged:
            i = sent.get((key, value), -1)
            if 0 <= i < newest.get(key, -1):
                yield f"I5: {s.messages[i]} is after a later message of its key"
            newest[key] = i


def simulate(
    declared: "Declaration | Pipeline",
    events: "TopicInput | Mapping[str, TopicInput]",
    *,
    seed: int = 1,
    until: datetime | str | None = None,
    topic: str | None = None,
    schema_dir: Path = SCHEMA_DIR,
) -> list[str]:
    """Run workers and sinks while they are killed and paused, and require the rows that the events result in.

    Kafka, Cassandra and the clock are simulated, so a run takes seconds for a few hundred events. The ``seed`` decides what
    happens when, in which batches the events arrive, and what fails. The rows of each view are compared with DuckDB's result
    for its query; if that fails, there must be a dead letter. The simulated clock starts at the time of the newest event, or at
    ``until`` if that is later. The other arguments mean the same as for `run`.

    Returns:
        what happened: starts, faults and assignments with their times in seconds.

    Raises:
        PipelineError: something differs; or as `run`.
        SchemaError: an event does not fit its schema.
    """
    simulation = new_simulation(
        plan_declared(declared, schema_dir), events if isinstance(events, Mapping) else {topic: events}, seed, until
    )
    disabled, plan = logging.root.manager.disable, simulation.plan
    logging.disable(logging.CRITICAL)  # most messages are about the simulated faults
    try:
        simulation.run()
    finally:
        logging.disable(disabled)
    if problems := list(Checks(simulation).all()):
        shown = "\n  ".join([*problems[:MAX_SHOWN], *(["…"] if len(problems) > MAX_SHOWN else [])])
        raise PipelineError(
            f"{len(problems)} differences from the expected results with seed={seed} ({plan}):\n  {shown}",
            hint="functions must return the same value for a row in every batch, and an ORDER BY must leave no ties",
        )
    return simulation.trace.lines


def new_simulation(
    catalog: Catalog, events: Mapping[Any, TopicInput], seed: int, until: datetime | str | None
) -> Simulation:
    """Return a simulation that has not run yet. ``events`` are by topic; the key None stands for the only topic."""
    deployment = Deployment(catalog)
    plan = draw_plan(seed)
    by_topic, _ = deployment.read_inputs(events, PARTITIONS)
    topics = list(by_topic or catalog.event_topics)
    messages, times = [], []
    for topic, some in by_topic.items():
        times += [event.time_ms for event in some]
        messages += [
            Message(number * plan.duration / len(some), event.key or b"", event.value, topic=topic)
            for number, event in enumerate(some)
        ]
    return Simulation(
        plan,
        deployment,
        topics[0],
        sorted(messages, key=lambda message: message.at),
        start_ms=max([*times, milliseconds(until) or 0]),
        trace=Trace(),
        other_topics=topics[1:],
    )
