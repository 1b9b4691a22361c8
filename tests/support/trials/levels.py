"""Whether memory, file descriptors and state of a long run have levelled off."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import ceil
from statistics import median
from typing import NamedTuple

from fluvial.declare.durations import HOUR_MS, MINUTE_MS
from fluvial.stream_apps.checkpoints.format import Manifest

# Shares of the run whose medians are compared. Before the first, the services restart for a change, and their caches fill.
PERIODS = (0.5, 0.7), (0.8, 1.0)
# Windows of an hour fill and close, so those of the state are an hour apart in a run of two hours.
PERIODS_OF_STATE = (0.35, 0.5), (0.85, 1.0)
TOLERATED_GROWTH = 0.1
# By unit: growth that is no sign of a leak, however small the level is.
TOLERATED_AMOUNTS = {"MB of memory": 10.0, "file descriptors": 10.0, "MB of state": 2.0}
# Two parts of the state take longer than the run to level off. They must stay under the ceilings of docs/sizing.md instead.
TIME_INDEXES = "time indexes"
IDENTITIES_OF_DAYS = "identities in windows of a day"
OTHER_STATE = "other state"
TIME_INDEX_BYTES = 256 << 10
IDENTITY_BYTES = 50
# By pipeline, for how long it may keep an identity: three times `identity_ms`, or the longest day; and its lateness.
IDENTITY_LIFETIMES_MS = {"site_day": 3 * (HOUR_MS + MINUTE_MS), "store_day": 25 * HOUR_MS + MINUTE_MS}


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


class StateArray(NamedTuple):
    """An array in the checkpoint of one partition."""

    component: str
    name: str
    bytes: int


def list_arrays(manifests: Iterable[Manifest]) -> list[StateArray]:
    return [
        StateArray(component, name, stored.bytes)
        for manifest in manifests
        for component, arrays in manifest.arrays.items()
        for name, stored in arrays.items()
    ]


def part_of_state(component: str, array: str) -> str:
    if array == "repairs.index.slices":
        return TIME_INDEXES
    return IDENTITIES_OF_DAYS if array == "windows.identities" and component in IDENTITY_LIFETIMES_MS else OTHER_STATE


def check_duration(seconds: float, seconds_between_samples: float) -> None:
    """Raise a ValueError if a run is too short to have a sample in each of the compared periods."""
    shortest_share = min(end - begin for begin, end in (*PERIODS, *PERIODS_OF_STATE))
    least_minutes = ceil(seconds_between_samples / shortest_share / 60)
    if not seconds >= 60 * least_minutes:
        raise ValueError(
            f"MINUTES={seconds / 60:g} is too short to tell whether memory and state level off; use at least {least_minutes}"
        )


class Levels:
    """Samples by subject and unit. Their times are shares of the run."""

    def __init__(self) -> None:
        self._samples: dict[tuple[str, str], list[tuple[float, float]]] = defaultdict(list)
        #: The greatest share of its ceiling that each part of the state has taken, if it has one.
        self.shares_of_ceilings: dict[str, float] = defaultdict(float)

    def add(self, share: float, subject: str, unit: str, amount: float) -> None:
        self._samples[subject, unit].append((share, amount))

    def add_state(self, share: float, arrays: Sequence[StateArray], event_ages_ms: Mapping[str, Sequence[int]]) -> None:
        """Add a sample of all checkpoints. ``event_ages_ms`` has, by pipeline of days, the age of each event so far."""
        by_part = defaultdict(list)
        for array in arrays:
            by_part[part_of_state(array.component, array.name)].append(array)
        self.add(share, OTHER_STATE, "MB of state", sum(array.bytes for array in by_part[OTHER_STATE]) / 2**20)
        for index in by_part[TIME_INDEXES]:
            self._note_share("largest time index", index.bytes / TIME_INDEX_BYTES)
        for pipeline, ages_ms in event_ages_ms.items():
            events = sum(age_ms <= IDENTITY_LIFETIMES_MS[pipeline] for age_ms in ages_ms)
            stored = sum(array.bytes for array in by_part[IDENTITIES_OF_DAYS] if array.component == pipeline)
            self._note_share(f"identities of {pipeline}", stored / (IDENTITY_BYTES * max(events, 1)))

    def _note_share(self, subject: str, share: float) -> None:
        self.shares_of_ceilings[subject] = max(self.shares_of_ceilings[subject], share)

    def describe(self) -> list[str]:
        """Return a line for each quantity."""
        ceilings = [f"{subject}: {share:.0%} of its ceiling" for subject, share in self.shares_of_ceilings.items()]
        return [*map(str, self.compare()), *ceilings]

    def find_violations(self) -> Iterator[str]:
        """Yield what was still growing, or has exceeded its ceiling."""
        for subject, unit in self._samples:
            if not all(self._amounts_by_period(subject, unit)):
                yield f"{subject}: a compared period has no sample of the {unit}; run for longer"
        yield from (f"still growing: {level}" for level in self.compare() if not level.has_levelled_off)
        for subject, share in self.shares_of_ceilings.items():
            if share > 1:
                yield f"{subject}: {share:.0%} of its ceiling"

    def compare(self) -> Iterator[Level]:
        """Yield the level of each quantity that has samples in both periods."""
        for subject, unit in sorted(self._samples):
            earlier, later = self._amounts_by_period(subject, unit)
            if earlier and later:
                yield Level(subject, unit, median(earlier), median(later))

    def _amounts_by_period(self, subject: str, unit: str) -> list[list[float]]:
        samples = self._samples[subject, unit]
        periods = PERIODS_OF_STATE if unit == "MB of state" else PERIODS
        return [[amount for share, amount in samples if begin <= share <= end] for begin, end in periods]
