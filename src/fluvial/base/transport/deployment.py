"""Defines, reads and stores the deployment record: which tables and views were rebuilt, in which generation, and from where.

It is one JSON value in a compacted topic of the worker group. Services read it at their start and at each revision. Without it,
everything has the generation ``worker.generation``. A view is "held" while its rebuild runs and its Cassandra table still has the
rows of the version that it replaces.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields, replace
from functools import partial
from typing import Any, Literal, Self

from fluvial.base.formats.division import Division
from fluvial.base.formats.versions import DEPLOYMENT_RECORD
from fluvial.base.transport.control import ControlTopic
from fluvial.base.upgrade.deployment_records import upgrade_deployment
from fluvial.settings import Settings

APPLY_HINT = "run `fluvial plan`, then `fluvial apply`"
# In place of the id of a snapshot: a view continues the checkpoints that it had when its rebuild began.
PRESENT_STATE = "present"
_KEY = "deployment"
_TABLE_PREFIX = "table:"

# The phases of a rebuild. "paused": services leave the table or view out while `fluvial apply` alters it. "log": they compute it
# from the log. "done": the rebuild is complete. "removed": the table or view no longer exists.
Status = Literal["paused", "log", "done", "removed"]


def deployment_topic(group: str) -> str:
    """Return the topic with the record of a worker group."""
    return f"{group}.deployment"


@dataclass(frozen=True, slots=True)
class FrozenRows:
    """Selects the frozen rows of a view: those in which the time ``column`` is before ``before_ms``."""

    column: str
    before_ms: int


@dataclass(frozen=True, slots=True)
class KeptGeneration:
    """How a view's rows are versioned after an edit that has published only the rows that differ.

    Consumers drop all rows when they see a higher generation. So only the state of such a view gets a new generation.

    Attributes:
        raised_by: what is added to ``worker.generation`` to give the generation of the published rows.
        version_base: is added to offsets to give their versions. It exceeds all versions of the replaced view.
        has_former_ended: whether the workers had read all input of the replaced view, and had stopped, when the edit began.
            The name is stored, so it stays, although "former" otherwise refers to earlier releases.
    """

    raised_by: int
    version_base: int
    has_former_ended: bool = False


@dataclass(frozen=True, slots=True)
class RebuildInput:
    """A topic that a `Rebuild` reads again.

    Attributes:
        first_offsets: where reading starts, by partition.
        end_offsets: the ends of the partitions when the rebuild began.
        seed: the number that identifies the checkpoints with the state at ``first_offsets``, which `fluvial apply` has made from
            a stored table. 0: there are none.
    """

    topic: str
    first_offsets: tuple[int, ...]
    end_offsets: tuple[int, ...]
    seed: int = 0


@dataclass(frozen=True, slots=True)
class AcceptedLoss:
    """Data that a rebuilt table or view lacks, and whose loss the user has accepted.

    Attributes:
        kind: "deleted": the first records of the topic. "lost": records whose loss the offsets do not show, as in a
            topic that was created again. "split": a key has records in several partitions. "former": only the replaced rows
            lack it. "frozen": rows that Cassandra has lost, and whose events have expired.
            These values are stored, so "former" stays, although it does not refer to an earlier release.
        topic: the topic of the table; empty for "former", and the result topic for "frozen".
        description: the text for users, which continues the words "it lacks".
    """

    kind: Literal["deleted", "lost", "split", "former", "frozen"]
    topic: str
    description: str


@dataclass(frozen=True, slots=True)
class RecordedEdit:
    """How a table was declared before an edit, so that a rebuild can read the earlier records as the table did then.

    Attributes:
        end_offsets: the offset of each partition from which the edited declaration applies.
        columns: the old definitions of the edited columns, by their names after the edit.
        checks: the columns that each old check reads, by its condition.
        cleared_columns: the column names that the edit reuses, and that belonged to other columns before. Earlier records have
            such a column only under the names in ``columns``, if any.
        generation: if there are cleared columns, the generation of the table after the edit. Rows of lower generations still have
            the dropped values.
    """

    end_offsets: Sequence[int]
    columns: Mapping[str, Mapping[str, Any]]
    checks: Mapping[str, Sequence[str]]
    cleared_columns: Sequence[str] = ()
    generation: int = 0


@dataclass(frozen=True, slots=True)
class Rebuild:
    """The newest rebuild of a view or table, with the attributes that both kinds have.

    Attributes:
        digest: identifies the declaration that the rebuild computes.
        raised_by: the number that is added to ``worker.generation`` to give its generation.
        status: says whether services run the table or view, or leave it out.
        inputs: the topics that it reads again. A view has the shuffle topic only if it has seeds there.
        archive: the archive from which an earlier release has read the records that Kafka no longer had, to compute the state
            with which workers continue.
        earlier_digests: identify the declarations that it replaces.
        is_held: sinks leave its rows in the result topic, until the new ones are complete.
        losses: the reasons why its result is incomplete, which the user has accepted.
    """

    digest: str = ""
    raised_by: int = 0
    status: Status = "log"
    inputs: tuple[RebuildInput, ...] = ()
    archive: str = ""
    earlier_digests: tuple[str, ...] = ()
    is_held: bool = False
    losses: tuple[AcceptedLoss, ...] = ()

    def with_input(self, new: RebuildInput) -> Self:
        """Return a copy that has other offsets for one of its input topics. A topic that it does not read changes nothing."""
        inputs = (replace(new, seed=one.seed) if one.topic == new.topic else one for one in self.inputs)
        return replace(self, inputs=tuple(inputs))

    def with_status(self, status: Status) -> Self:
        """Return a copy of the rebuild with another status."""
        return replace(self, status=status)

    def as_removed(self) -> Self:
        """Return a copy for a table or view that is no longer computed. It keeps the generation, but has no inputs."""
        return replace(self, status="removed", inputs=(), archive="", is_held=False)

    @property
    def is_waiting(self) -> bool:
        """Whether services leave it out until `fluvial apply` has prepared it."""
        return self.status == "paused"

    @property
    def is_unfinished(self) -> bool:
        """Whether `fluvial apply` has something left to do."""
        return self.status not in ("done", "removed")


@dataclass(frozen=True, slots=True)
class LegacyRebuild(Rebuild):
    """The rebuild of a result of an earlier release that was not a view. Its stored ``attributes`` are kept to convert it."""

    attributes: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class ViewRebuild(Rebuild):
    """The newest rebuild of a view.

    Attributes:
        frozen_rows: the rows that it neither computes nor deletes, because their events have expired.
        has_restored_rows: whether the frozen rows are published from a snapshot. Then none of the frozen rows that its Cassandra
            table had are kept.
        snapshot: until the rebuild is done, the id of the snapshot whose state the view continues, or `PRESENT_STATE`.
        dropped_before_ms: the time before which an earlier retention has dropped its rows; 0 if it had none.
        kept_generation: set if only the rows that differ are published. None if all are published again, in the new generation.
    """

    frozen_rows: FrozenRows | None = None
    has_restored_rows: bool = False
    snapshot: str = ""
    dropped_before_ms: int = 0
    kept_generation: KeptGeneration | None = None

    @property
    def holds_rows(self) -> bool:
        """Whether workers keep its first rows in their state, for `fluvial apply` to publish the differences."""
        return self.is_held and self.kept_generation is not None

    def with_status(self, status: Status) -> Self:
        return replace(self, status=status, snapshot="" if status == "done" else self.snapshot)

    @property
    def unpublished_state(self) -> str:
        """The ``snapshot`` while the rows of its state are not published yet, and otherwise empty.

        Until they are published, only the seeds are sure to have all of these rows.
        """
        return self.snapshot if self.is_waiting else ""


@dataclass(frozen=True, slots=True)
class ReplacedTask:
    """How a task read its partition of a task topic before ``end_offset``, where a rebuild gave the table new routers.

    Attributes:
        event_base: was added to the position of an event in the task topic to give the event's number.
        router_generation: the task ignored the records from routers of any other generation.
    """

    event_base: int
    router_generation: int
    end_offset: int


@dataclass(frozen=True, slots=True)
class TableRebuild(Rebuild):
    """The newest rebuild of a stored table.

    Attributes:
        keeps_below: a generation. Unless it is 0, the table keeps rows of lower generations whose records no log has any more.
        combines_partitions: whether its rows have moved between partitions.
        edits: the edits of its declaration without which its log would give other rows, the oldest first.
        undone_deletions: the statements and imports whose marks and records no longer count.
        moved_seed: the seed of its last resize, if only resizes have ever given it seeds.
        former_tasks: the replaced tasks, while the status is "paused". If the command is interrupted, the views of a snapshot
            need them to read the log up to the table's seeds again. The name is stored, so it stays.
    """

    keeps_below: int = 0
    combines_partitions: bool = False
    edits: tuple[RecordedEdit, ...] = ()
    undone_deletions: tuple[str, ...] = ()
    moved_seed: int = 0
    former_tasks: tuple[ReplacedTask, ...] = ()

    def with_status(self, status: Status) -> Self:
        return replace(self, status=status, former_tasks=self.former_tasks if status == "paused" else ())

    @property
    def has_rewritten_rows(self) -> bool:
        """Whether the table began with rows that a rebuild has chosen, and not only with rows that a resize has moved."""
        return any(one.seed not in (0, self.moved_seed) for one in self.inputs)

    @property
    def differs_from_log(self) -> bool:
        """Whether the table has rows that do not follow from the log of their partition, even if that log is complete."""
        return bool(self.keeps_below or self.combines_partitions or self.edits or self.undone_deletions)


@dataclass(frozen=True, slots=True)
class DeploymentRecord:
    """The rebuilds of a worker group, and the other decisions of `fluvial apply` that its services must follow.

    Attributes:
        worker_generation: the setting ``worker.generation`` of the process that has read the record. It is not stored.
        rebuilds: the newest rebuild of each view by its name, and of each table by ``table:NAME``.
        recorded_generation: the setting ``worker.generation`` to which the rebuilds refer.
        revision: grows whenever services have to follow a change.
        reloads: how many of the last revisions services can follow without a restart.
        live_former_views: the held views whose replaced versions go on updating their tables. The name is stored, so it stays.
        is_altering: the topics, schemas and tables of the new declarations may not exist yet.
        retentions: the retention of each table that the user has accepted, in ms. 0 is unlimited.
        required_columns: the columns that edits have made NOT NULL, by table. Workers enforce them before they get the edit.
        division: how the keys of tables and views are divided among tasks.
        seal: the number of the last seal that a resize has begun to write.
        lifted_seal: workers ignore the seals up to this number.
        skippable_offsets: by result topic and partition, the offset before which sinks may skip records that Kafka has deleted.
    """

    worker_generation: int = 0
    rebuilds: Mapping[str, Rebuild] = field(default_factory=dict)
    recorded_generation: int = 0
    revision: int = 0
    reloads: int = 0
    live_former_views: tuple[str, ...] = ()
    is_altering: bool = False
    retentions: Mapping[str, int] = field(default_factory=dict)
    required_columns: Mapping[str, list[str]] = field(default_factory=dict)
    division: Division = field(default_factory=Division)
    seal: int = 0
    lifted_seal: int = 0
    skippable_offsets: Mapping[str, Sequence[int]] = field(default_factory=dict)

    @property
    def is_sealed(self) -> bool:
        """Whether tables and views wait for a resize."""
        return self.seal > self.lifted_seal

    def can_reload_from(self, earlier: "DeploymentRecord") -> bool:
        """Return whether only views and the columns of tables have changed since an earlier record."""
        has_same_generation = self.recorded_generation == earlier.recorded_generation
        return has_same_generation and 0 <= self.revision - earlier.revision <= self.reloads

    def can_skip_to(self, topic: str, partition: int, offset: int) -> bool:
        """Return whether a sink may skip the deleted records before an offset, because `fluvial apply` has dealt with them."""
        return offset <= dict(enumerate(self.skippable_offsets.get(topic, ()))).get(partition, 0)

    def view_rebuild(self, name: str) -> ViewRebuild:
        """Return the newest rebuild of a view, or an empty, finished one if the view has never been rebuilt."""
        return self._select_rebuild(name, ViewRebuild)

    def table_rebuild(self, name: str) -> TableRebuild:
        """Return the newest rebuild of a stored table, or an empty, finished one. The name may have the prefix ``table:``."""
        return self._select_rebuild(_TABLE_PREFIX + name.removeprefix(_TABLE_PREFIX), TableRebuild)

    def _select_rebuild[Kind: Rebuild](self, name: str, kind: type[Kind]) -> Kind:
        """Return a rebuild as the expected kind. It can have another one, because a view may take the name of a pipeline."""
        rebuild = self.rebuilds.get(name) or kind(status="done")
        if isinstance(rebuild, kind):
            return rebuild
        return kind(**{one.name: getattr(rebuild, one.name) for one in fields(Rebuild) if one.name != "inputs"})

    def with_rebuilds(self, rebuilds: Mapping[str, Rebuild]) -> "DeploymentRecord":
        """Return a copy of the record with some rebuilds added or replaced."""
        return replace(self, rebuilds={**self.rebuilds, **rebuilds})

    def without_offsets(self) -> "DeploymentRecord":
        """Return a copy whose rebuilds only have their generations, for stages that do not begin at the recorded offsets."""
        return replace(self, rebuilds={name: one.as_removed() for name, one in self.rebuilds.items()})

    def generation(self, name: str) -> int:
        """Return the generation of the state of a view or table, and of its alerts."""
        return self.worker_generation + self.raised_by(name)

    def raised_by(self, name: str) -> int:
        """Return what rebuilds have added to the `generation`."""
        rebuild = self.rebuilds.get(name)
        return rebuild.raised_by if rebuild else 0

    def row_generation(self, name: str) -> int:
        """Return the generation of the published rows. For a view, it may be lower than that of the state."""
        return self.worker_generation + self.row_raised_by(name)

    def row_raised_by(self, name: str) -> int:
        """Return what rebuilds have added to the `row_generation`."""
        kept_generation = self._find_kept_generation(name)
        return kept_generation.raised_by if kept_generation else self.raised_by(name)

    def version_base(self, view: str) -> int:
        """Return what edits have added to the offsets in the versions of a view's rows."""
        kept_generation = self._find_kept_generation(view)
        return kept_generation.version_base if kept_generation else 0

    def keeps_generation(self, name: str) -> bool:
        """Return whether the last rebuild of a view publishes only the rows that differ."""
        return self._find_kept_generation(name) is not None

    def _find_kept_generation(self, name: str) -> KeptGeneration | None:
        rebuild = self.rebuilds.get(name)
        return rebuild.kept_generation if isinstance(rebuild, ViewRebuild) else None

    def list_split_tables(self) -> list[str]:
        """Return the stored tables, with their prefix, in which a resize has found a key in several partitions."""
        tables = {
            name: one
            for name, one in self.rebuilds.items()
            if name.startswith(_TABLE_PREFIX) and one.status != "removed"
        }
        return [name for name, rebuild in tables.items() if any(loss.kind == "split" for loss in rebuild.losses)]

    def is_removed(self, name: str) -> bool:
        """Return whether `fluvial apply` has removed a view or table."""
        return name in self.rebuilds and self.rebuilds[name].status == "removed"

    def is_held(self, name: str) -> bool:
        """Return whether a view's table keeps its replaced rows for now."""
        return name in self.rebuilds and self.rebuilds[name].is_held

    def awaits_new_generation(self, name: str) -> bool:
        """Return whether a result topic may have rows that its table must not get yet."""
        return self.is_held(name) and not self.keeps_generation(name)


def read_deployment(settings: Settings) -> DeploymentRecord:
    """Return the record of the settings' worker group; an empty one if there is none. Blocking.

    Raises:
        TransportError: Kafka does not answer.
        UnknownFormatError: a newer release has written the record.
    """
    return read_deployment_topic(settings)[0]


def read_deployment_topic(settings: Settings) -> tuple[DeploymentRecord, dict[str, bytes]]:
    """Return the record, and the encoded value of each key of its topic at the same moment. Blocking."""
    values = open_worker_records(settings).read_encoded()
    generation = settings.worker.generation
    return decode_deployment(values[_KEY], generation) if _KEY in values else DeploymentRecord(generation), values


def store_deployment(
    settings: Settings, deployment: DeploymentRecord, other_values: Mapping[str, Any] | None = None
) -> None:
    """Replace the record, and other JSON values in the same transaction. Only the holder of the lease can. Blocking.

    Raises:
        LeaseLostError: another command has taken over.
        TransportError: Kafka does not accept it.
    """
    open_worker_records(settings).write_fenced({**(other_values or {}), _KEY: _build_document(deployment)})


def encode_deployment(deployment: DeploymentRecord) -> bytes:
    """Return the value of the record."""
    return _encode_json(_build_document(deployment))


def _encode_json(value: Any) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()


def _build_document(deployment: DeploymentRecord) -> dict[str, Any]:
    document = asdict(deployment)
    del document["worker_generation"]
    return DEPLOYMENT_RECORD.add_version(document)


def decode_deployment(value: bytes, worker_generation: int) -> DeploymentRecord:
    """Return what `encode_deployment` has written, for a process with this setting.

    Raises:
        UnknownFormatError: a newer release has written it.
    """
    stored = upgrade_deployment(DEPLOYMENT_RECORD.parse(value, "the deployment topic"))
    return _build(
        DeploymentRecord,
        stored,
        worker_generation=worker_generation,
        rebuilds={name: _decode_rebuild(name, rebuild) for name, rebuild in stored["rebuilds"].items()},
        division=Division(**stored.get("division", {})),
    )


def _decode_rebuild(name: str, stored: Mapping[str, Any]) -> Rebuild:
    kind = (
        TableRebuild if name.startswith(_TABLE_PREFIX) else LegacyRebuild if stored.get("attributes") else ViewRebuild
    )
    frozen_rows = stored.get("frozen_rows")
    kept_generation = stored.get("kept_generation")
    return _build(
        kind,
        stored,
        inputs=tuple(_build(RebuildInput, one) for one in stored["inputs"]),
        losses=tuple(AcceptedLoss(**loss) for loss in stored.get("losses", ())),
        frozen_rows=FrozenRows(**frozen_rows) if frozen_rows else None,
        kept_generation=KeptGeneration(**kept_generation) if kept_generation else None,
        edits=tuple(_decode_edit(edit) for edit in stored.get("edits", ())),
        former_tasks=tuple(ReplacedTask(**task) for task in stored.get("former_tasks", ())),
    )


def _decode_edit(stored: Mapping[str, Any]) -> RecordedEdit:
    return RecordedEdit(**{**stored, "cleared_columns": stored.get("cleared_columns") or ()})


def _build[Kind: DeploymentRecord | Rebuild | RebuildInput](
    kind: type[Kind], stored: Mapping[str, Any], **decoded: Any
) -> Kind:
    """Return a dataclass with those of the stored and the decoded attributes that it has. Lists become tuples."""
    values = {name: tuple(value) if isinstance(value, list) else value for name, value in stored.items()} | decoded
    arguments: dict[str, Any] = {one.name: values[one.name] for one in fields(kind) if one.name in values}
    return kind(**arguments)


def open_worker_records(settings: Settings) -> ControlTopic[Any]:
    """Return the deployment topic. Besides the record, it has JSON values that workers and commands store under other keys."""
    topic = settings.kafka.topic(deployment_topic(settings.worker.group))
    parse = partial(DEPLOYMENT_RECORD.parse, location=topic)
    return ControlTopic(settings.kafka, topic, _encode_json, parse, has_transactions=True)
