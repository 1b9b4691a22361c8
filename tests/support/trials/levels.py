"""Whether memory, disk and state of a long run stay under their ceilings, and have levelled off."""

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any

from support.trials.ceilings import Usage

# Shares of the run whose medians are compared. Before the first, the services restart for a change, and their caches fill.
PERIODS = (0.5, 0.7), (0.8, 1.0)
TOLERATED_GROWTH = 0.1
# By unit: growth that is no sign of a leak, however small the level is.
TOLERATED_AMOUNTS = {"MB of memory": 10.0, "file descriptors": 10.0, "MB of state": 2.0, "bytes per event": 5.0}


@dataclass(frozen=True)
class Level:
    """The medians of a quantity in the two periods."""

    subject: str
    unit: str
    earlier: float
    later: float

    @property
    def has_levelled_off(self) -> bool:
        return self.later - self.earlier <= max(TOLERATED_GROWTH * self.earlier, TOLERATED_AMOUNTS[self.unit])

    def __str__(self) -> str:
        return f"{self.subject}: {self.earlier:.1f} → {self.later:.1f} {self.unit}"


class Levels:
    """Samples by subject and unit. Their times are shares of the run. Each is appended to the file ``path`` at once, as JSON."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._samples: dict[tuple[str, str], list[tuple[float, float]]] = defaultdict(list)
        #: By subject and unit, the usage that came closest to its ceiling.
        self.peaks: dict[tuple[str, str], Usage] = {}

    def add(self, share: float, subject: str, unit: str, amount: float) -> None:
        """Add a sample of something that must level off."""
        self.save(share, {"subject": subject, "unit": unit, "amount": amount})
        self._samples[subject, unit].append((share, amount))

    def add_usages(self, share: float, usages: Iterable[Usage]) -> None:
        """Add samples of what must stay under a ceiling."""
        for usage in usages:
            self.save(share, usage._asdict())
            peak = self.peaks.get((usage.subject, usage.unit), usage)
            self.peaks[usage.subject, usage.unit] = max(peak, usage, key=lambda one: one.amount / one.ceiling)

    def save(self, share: float, sample: dict[str, Any]) -> None:
        """Append a sample to the file."""
        with self.path.open("a") as file:
            file.write(json.dumps({"share": round(share, 4), **sample}) + "\n")

    def describe(self) -> list[str]:
        """Return a line for each quantity."""
        return [*map(str, self.compare()), *map(_describe_usage, sorted(self.peaks.values()))]

    def find_excesses(self) -> Iterator[str]:
        """Yield what has exceeded its ceiling."""
        return (
            f"over its ceiling: {_describe_usage(peak)}" for peak in self.peaks.values() if peak.amount > peak.ceiling
        )

    def find_unmeasured(self, subjects: Iterable[str]) -> Iterator[str]:
        """Yield which of some subjects have never been more than zero, so that their ceilings prove nothing."""
        measured = {peak.subject for peak in self.peaks.values() if peak.amount}
        return (f"never measured: {subject}" for subject in subjects if subject not in measured)

    def find_growth(self) -> Iterator[str]:
        """Yield what was still growing."""
        for subject, unit in self._samples:
            if not all(self._amounts_by_period(subject, unit)):
                yield f"{subject}: a compared period has no sample of the {unit}; run for longer"
        yield from (f"still growing: {level}" for level in self.compare() if not level.has_levelled_off)

    def compare(self) -> Iterator[Level]:
        """Yield the level of each quantity that has samples in both periods."""
        for subject, unit in sorted(self._samples):
            earlier, later = self._amounts_by_period(subject, unit)
            if earlier and later:
                yield Level(subject, unit, median(earlier), median(later))

    def _amounts_by_period(self, subject: str, unit: str) -> list[list[float]]:
        samples = self._samples[subject, unit]
        return [[amount for share, amount in samples if begin <= share <= end] for begin, end in PERIODS]


def _describe_usage(usage: Usage) -> str:
    digits = 2 if usage.unit == "MB" else 0
    return f"{usage.subject}: {usage.amount:,.{digits}f} of at most {usage.ceiling:,.{digits}f} {usage.unit}"
