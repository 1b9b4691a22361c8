"""The status of a deployment as plain frozen values, which `fluvial status` prints and ``/v1/status`` returns as JSON.

`DeploymentStatus` contains all the others. In class names such as `TopicView`, the suffix "View" means an observation of that
thing, not a materialized view.
"""

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import TYPE_CHECKING, Any, Literal

from fluvial.base.formats.parsing.timestamps import datetime_from_ms, iso_millis
from fluvial.deployment.ledger.ledger_counts import LedgerCounts

if TYPE_CHECKING:
    from fluvial.deployment.dead_letters.counting import OpenLetters
    from fluvial.deployment.monitoring.incomplete import IncompleteView
    from fluvial.deployment.monitoring.paused_inputs import FailingTask, PausedInput
    from fluvial.deployment.monitoring.paused_views import PausedView
    from fluvial.deployment.monitoring.stored_tables import StoredTableStatus
    from fluvial.deployment.monitoring.view_costs import ViewCost
    from fluvial.stream_apps.views.freshness.tracking import ViewFreshness

ViewState = Literal[
    "paused", "incomplete", "not deployed", "building", "not running", "slow", "behind", "waiting", "ok"
]

# Fields in epoch milliseconds that JSON contains in RFC 3339.
INSTANTS = frozenset({"at", "complete_through"})


@dataclass(frozen=True, slots=True)
class ServerView:
    """Kafka, the registry or Cassandra: whether it works (``ok``), and a short description or the reason (``told``)."""

    name: str
    ok: bool
    told: str
    is_slow: bool = False

    @property
    def state(self) -> str:
        """One word for it. A slow server is not `ok` while it answers nothing in time."""
        if self.is_slow:
            return "slow"
        return "up" if self.ok else "down"


@dataclass(frozen=True, slots=True)
class Problem:
    """Something that needs attention: ``what`` is wrong, what to ``do``, and ``why`` it matters.

    `fluvial status` shows the first two. `fluvial doctor` adds ``why``, and shows any ``details`` instead of the problem itself.
    Only the doctor has notes, and lists the checks that have passed with the level "ok".
    """

    what: str
    do: str = ""
    why: str = ""
    area: str = "status"
    level: Literal["error", "warning", "note", "ok"] = "warning"
    details: "tuple[Problem, ...]" = ()
    #: The line of `fluvial status` and of the page.
    text: str = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "text", f"{self.what}: {self.do}" if self.do else self.what)


@dataclass(frozen=True, slots=True)
class Inspection:
    """The results of the slower checks.

    ``missing_parts`` are the declared topics, schemas and tables that the servers lack, which is normal until they are deployed.
    ``open_dead_letters`` counts the letters that are neither redriven nor discarded, by the topic of their records.
    """

    problems: tuple[Problem, ...] = ()
    missing_parts: tuple[Problem, ...] = ()
    open_dead_letters: Mapping[str, int] = field(default_factory=dict)
    dead_letter_reasons: "tuple[OpenLetters, ...]" = ()


@dataclass(frozen=True, slots=True)
class ViewHealth:
    """The state of a view. It is at most ``behind_seconds`` behind its tables, if that is known."""

    view: str
    state: ViewState
    behind_seconds: float | None
    cause: str | None


@dataclass(frozen=True, slots=True)
class ViewRoute:
    """A topic that a view reads, and where its rows and dead letters go."""

    view: str
    source: str
    result_topic: str
    dead_letter_topic: str
    table: str


@dataclass(frozen=True, slots=True)
class TopicView:
    """A topic of the deployment. ``role`` is its role in the catalogue, ``checkpoints`` or ``external``.

    ``ends`` are end offsets by partition, ``records`` is the number of offsets in the log. ``per_second`` is the rate
    of new records since the previous observation, None in the first one.
    """

    name: str
    role: str
    ends: tuple[int, ...]
    records: int
    per_second: float | None
    under_replicated: int


@dataclass(frozen=True, slots=True)
class PartitionLag:
    """The progress of a group in a partition. ``next_offset`` is the committed offset, None if there is none.

    ``lag`` is in records. ``lag_seconds`` is the age of the first uncommitted record by its timestamp: 0 without lag,
    None if it could not be read in time.
    """

    partition: int
    next_offset: int | None
    end: int
    lag: int
    lag_seconds: float | None


@dataclass(frozen=True, slots=True)
class GroupView:
    """The group of the workers, sinks or copiers in one topic. ``state`` and ``members`` describe the whole group.

    A router has a group of its own for its offsets, with the role, state and members of the workers that run it.

    ``lag`` is the sum over partitions, ``lag_seconds`` the maximum.
    """

    group: str
    role: str
    state: str
    members: int
    topic: str
    lag: int
    lag_seconds: float | None
    per_second: float | None
    partitions: tuple[PartitionLag, ...]


@dataclass(frozen=True, slots=True)
class LedgerView(LedgerCounts):
    """The ledger of a table or view for a whole topic, from the newest checkpoints; ``behind`` counts newer records."""

    topic: str
    name: str
    behind: int
    adds_up: bool


@dataclass(frozen=True, slots=True)
class SideTopicsView:
    """The number of dead letters of a topic that Kafka still has."""

    topic: str
    dead_letters: int


@dataclass(frozen=True, slots=True)
class TableView:
    """A table, with its size on disk in MiB on the queried node; None if it is empty."""

    name: str
    mebibytes: int | None


@dataclass(frozen=True, slots=True)
class DeploymentStatus:
    """The state of the whole deployment at one time (``at``, epoch ms). Values from unavailable servers are empty.

    ``ways`` has the topics that each view reads and writes, and ``aside`` the sizes of the dead-letter topics. ``tables`` are the
    Cassandra tables of views, and ``stored_tables`` the declared input tables. ``unapplied_files`` are local declarations that
    differ from the applied ones.
    """

    at: int
    seconds_since_last: float | None = None
    servers: tuple[ServerView, ...] = ()
    ways: tuple[ViewRoute, ...] = ()
    topics: tuple[TopicView, ...] = ()
    groups: tuple[GroupView, ...] = ()
    ledger: tuple[LedgerView, ...] = ()
    aside: tuple[SideTopicsView, ...] = ()
    tables: tuple[TableView, ...] = ()
    incomplete_views: "tuple[IncompleteView, ...]" = ()
    stored_tables: "tuple[StoredTableStatus, ...]" = ()
    freshness: "tuple[ViewFreshness, ...]" = ()
    paused_views: "tuple[PausedView, ...]" = ()
    view_costs: "tuple[ViewCost, ...]" = ()
    paused_inputs: "tuple[PausedInput, ...]" = ()
    failing_tasks: "tuple[FailingTask, ...]" = ()
    inspection: Inspection = field(default_factory=Inspection)
    views: tuple[ViewHealth, ...] = ()
    problems: tuple[Problem, ...] = ()
    unapplied_files: tuple[str, ...] = ()

    @property
    def adds_up(self) -> bool:
        """Whether every record in every ledger has exactly one outcome."""
        return all(line.adds_up for line in self.ledger)

    @property
    def ok(self) -> bool:
        """Whether all servers work and the ledger adds up."""
        return self.adds_up and all(s.ok for s in self.servers)

    def as_dict(self) -> dict[str, Any]:
        """Convert the observation to plain data for JSON, with times in RFC 3339."""
        values = {"ok": self.ok, "adds_up": self.adds_up, **_plain(asdict(replace(self, inspection=Inspection())))}
        return values | {"inspection": asdict(self.inspection)}  # its keys may be the names of any topics


def _plain(value: Any) -> Any:
    if isinstance(value, dict):
        return {k: _instant(v) if k in INSTANTS else _plain(v) for k, v in value.items()}
    return [_plain(v) for v in value] if isinstance(value, (list, tuple)) else value


def _instant(ms: int | None) -> str | None:
    """Format epoch milliseconds in RFC 3339 (UTC); return None if the year is out of range."""
    if ms is None or not -62_135_596_800_000 <= ms < 253_402_300_800_000:
        return None
    return iso_millis(datetime_from_ms(ms))
