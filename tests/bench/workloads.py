"""The input of the worker alone, and of Flink beside it."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Input:
    """An input topic. ``length`` is a multiple of the benchmark's events."""

    sensors: int = 1_000
    partitions: int = 4
    length: int = 1

    @property
    def checkpoint_seconds(self) -> float:
        """The interval for fluvial and Flink: longer for a hundred times the state (fluvial's default is 10 s)."""
        return 1.0 if self.sensors < 100_000 else 5.0

    def name_events(self, events: int) -> str:
        """Return a name for a topic with so many events."""
        return f"readings-{self.sensors}-{self.partitions}-{events}"
