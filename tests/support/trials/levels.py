"""Whether memory, file descriptors and state of a long run have levelled off."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from statistics import median

from fluvial.stream_apps.checkpoints.format import Manifest

# Shares of the run whose medians are compared. Before the first, the services restart for a change, and their caches fill.
PERIODS = (0.5, 0.7), (0.8, 1.0)
# Windows of an hour fill and close, so those of the state are an hour apart in a run of two hours.
PERIODS_OF_STATE = (0.35, 0.5), (0.85, 1.0)
TOLERATED_GROWTH = 0.1
# By unit: growth that is no sign of a leak, however small the level is.
TOLERATED_AMOUNTS = {"MB of memory": 10.0, "file descriptors": 10.0, "MB of state": 2.0}
# Parts of the state that take longer than the run to reach their limits. They may grow, so the report shows them apart.
TIME_INDEXES, IDENTITIES_OF_DAYS = "time indexes (still filling)", "identities in windows of a day (still filling)"
OTHER_STATE = "other state"
PIPELINES_OF_DAYS = "site_day", "store_day"


@dataclass(frozen=True)
class Level:
    """The medians of a quantity in the two periods."""

    subject: str
    unit: str
    earlier: float
    later: float

    @property
    def is_expected(self) -> bool:
        return self.has_levelled_off or self.subject in (TIME_INDEXES, IDENTITIES_OF_DAYS)

    @property
    def has_levelled_off(self) -> bool:
        return self.later - self.earlier <= max(TOLERATED_GROWTH * self.earlier, TOLERATED_AMOUNTS[self.unit])

    def __str__(self) -> str:
        return f"{self.subject}: {self.earlier:.1f} → {self.later:.1f} {self.unit}"


def megabytes_by_part(manifests: Iterable[Manifest]) -> dict[str, float]:
    """Return the size of the state in checkpoints."""
    sizes = dict.fromkeys((TIME_INDEXES, IDENTITIES_OF_DAYS, OTHER_STATE), 0.0)
    for manifest in manifests:
        for component, arrays in manifest.arrays.items():
            for name, stored in arrays.items():
                sizes[part_of_state(component, name)] += stored.bytes / 2**20
    return sizes


def part_of_state(component: str, array: str) -> str:
    if array == "repairs.index.slices":
        return TIME_INDEXES
    return IDENTITIES_OF_DAYS if array == "windows.identities" and component in PIPELINES_OF_DAYS else OTHER_STATE


class Levels:
    """Samples by subject and unit. Their times are shares of the run."""

    def __init__(self) -> None:
        self._samples: dict[tuple[str, str], list[tuple[float, float]]] = defaultdict(list)

    def add(self, share: float, subject: str, unit: str, amount: float) -> None:
        self._samples[subject, unit].append((share, amount))

    def compare(self) -> Iterator[Level]:
        """Yield the level of each quantity. All must have samples in both periods."""
        for (subject, unit), samples in sorted(self._samples.items()):
            periods = PERIODS_OF_STATE if unit == "MB of state" else PERIODS
            earlier, later = (
                median(amount for share, amount in samples if begin <= share <= end) for begin, end in periods
            )
            yield Level(subject, unit, earlier, later)
