"""Checks of a simulated run that know which of its messages are bad, and how its table identifies events."""

from collections.abc import Collection, Iterator

from fluvial.base.formats.avro.schema import read_datum
from fluvial.testing.checks import Checks
from fluvial.testing.simulation import Simulation
from support.simulated.topologies import SOURCE


class AllChecks(Checks):
    """All checks of one finished run. ``bad_values`` are those of the messages that workers must reject."""

    def __init__(self, simulation: Simulation, bad_values: Collection[bytes]) -> None:
        super().__init__(simulation)
        self._bad_values = bad_values
        logs = simulation.kafka.topics[SOURCE]
        self._values = {
            (number, record.offset): record.value for number, log in enumerate(logs) for record in log.records
        }

    def all(self) -> Iterator[str]:
        """Yield all violations."""
        yield from super().all()
        if self.simulation.stuck is None:
            yield from self.dead_letters()
            yield from self.ledger()

    def dead_letters(self) -> Iterator[str]:
        """Check that exactly the bad records have dead letters, with their payloads."""
        deployment = self.simulation.deployment
        topic = deployment.plans[SOURCE].dead_letter_topic
        records = [record for log in self.simulation.kafka.topics[topic] for record in log.records]
        letters = [read_datum(record.value, deployment.schemas[topic]) for record in records]
        actual = {(letter["partition"], letter["offset"]): letter["payload"] for letter in letters}
        bad = {place for place, value in self._values.items() if value in self._bad_values}
        yield from (f"I4: {place} has no dead letter" for place in sorted(bad - actual.keys()))
        yield from (f"I4: {place} has a dead letter, but is valid" for place in sorted(actual.keys() - bad))
        altered = [place for place in sorted(bad & actual.keys()) if actual[place] != self._values[place]]
        yield from (f"I4: the dead letter of {place} has another payload" for place in altered)

    def ledger(self) -> Iterator[str]:
        """Check that the newest checkpoints of each view count each event once, and each further copy as a duplicate."""
        for state_id, _, ledger in self.simulation.ledgers():
            for view, counts in ledger.items() if state_id.topic == SOURCE else ():
                values = [
                    value
                    for (partition, offset), value in self._values.items()
                    if partition == state_id.partition and offset < counts["covered"] and value is not None
                ]
                good = [value for value in values if value not in self._bad_values]
                expected = {
                    "aggregated": len(set(good)),
                    "duplicates": len(good) - len(set(good)),
                    "dead_lettered": len(values) - len(good),
                }
                if {name: counts.get(name, 0) for name in expected} != expected:
                    yield f"I4: {state_id}: the ledger of {view} is {counts}, but the log has {expected}"
