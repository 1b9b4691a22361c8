"""The two reports of `fluvial erase`: where an id is stored (`Found`), and where it remains afterwards (`Remaining`).

The functions find copies that the command cannot delete, such as records in Kafka or old versions in an object store, and say
until when they stay. The ``UNTIL_…`` texts follow the word "until".
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from urllib.parse import urlsplit

from fluvial.base.formats.durations import HOUR_MS
from fluvial.base.formats.parsing.timestamps import datetime_from_ms
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.deployment.provision.topics import choose_retention_hours
from fluvial.errors import StorageUnavailableError
from fluvial.secret_texts import mask_credentials
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.checkpoints.storage import FileStorage
from fluvial.stream_apps.declare.topics import DEAD_LETTER_SUFFIX

# Kafka's default, for services that do not show the setting.
SEGMENT_MS = 7 * 86_400_000
INDEFINITELY = "indefinitely: the topic has no retention"
UNTIL_DELETED = "you delete these files"
UNTIL_DECLARED = "it is declared again and this command is repeated, or `fluvial apply --drop-removed`"
UNTIL_INCLUDED = "this command has run with settings that include it"
UNTIL_APPLIED = "`fluvial apply` has finished, and this command is repeated"
UNTIL_CLEARED = "`nodetool clearsnapshot` on each node, or the end of auto_snapshot_ttl"
_UNTIL_BY_SCHEME = {
    "gs": "the end of the bucket's soft delete (seven days by default), and of any versioning",
    "s3": "you delete their old versions, if the bucket has versioning",
    "az": "the end of the account's soft delete and versioning, if it has these",
}


@dataclass(frozen=True, slots=True)
class Found:
    """What is stored in one place: ``count`` events, rows or series."""

    place: str
    what: str
    count: int


@dataclass(frozen=True, slots=True)
class Remaining:
    """A topic or table that may still have the id, and the date or the action that removes it."""

    place: str
    until: str


def list_server_copies(locations: Iterable[str]) -> list[Remaining]:
    """Return the copies of deleted data that Cassandra and the object stores at some URLs keep by themselves."""
    copies = [Remaining("Cassandra's snapshots, also of dropped tables (auto_snapshot)", UNTIL_CLEARED)]
    for location in dict.fromkeys(locations):
        until = _UNTIL_BY_SCHEME.get(urlsplit(location).scheme)
        if until is not None:
            copies.append(Remaining(f"deleted files of {mask_credentials(location)}", until))
    return copies


def remaining_in_topics(kafka: KafkaSettings, last_published_ms: Mapping[str, int]) -> list[Remaining]:
    """Return by when Kafka deletes the records that are published to each topic until a given time. Blocking.

    Raises:
        TransportError: Kafka does not answer.
    """
    admin = KafkaAdmin.connect(kafka)
    return [Remaining(topic, deletion_date(admin.topic_config(topic), ms)) for topic, ms in last_published_ms.items()]


def describe_trimming(kafka: KafkaSettings, topic: str, published_ms: int) -> str:
    """Return when workers delete a record in the topic of a table, or among the dead letters of a table or view."""
    has_letters = topic.endswith(DEAD_LETTER_SUFFIX)
    hours = choose_retention_hours(kafka, "dead-letter" if has_letters else "events")
    if hours < 0:
        return INDEFINITELY
    condition = "no earlier dead letter is open" if has_letters else "all earlier records are stored"
    # Workers look once an hour.
    return f"{date_text(published_ms + (hours + 1) * HOUR_MS)}, if workers run and {condition}"


def deletion_date(config: Mapping[str, str | None], published_ms: int) -> str:
    """Return the latest date on which a topic with these settings still has a record."""
    retention_ms = int(config.get("retention.ms") or -1)
    if retention_ms < 0 or "delete" not in (config.get("cleanup.policy") or "delete"):
        return INDEFINITELY
    # Kafka deletes whole segments, when their last record is old enough.
    return date_text(published_ms + retention_ms + int(config.get("segment.ms") or SEGMENT_MS))


def date_text(ms: int) -> str:
    """Return the day of a time, in UTC."""
    try:
        return datetime_from_ms(ms).date().isoformat()
    except OverflowError:
        return "indefinitely"


def list_other_folders(storage: FileStorage) -> list[Remaining]:
    """Return the other folders of the worker group that have tables or the state of views. Blocking.

    A deployment leaves such a folder when it loses Kafka, or just its checkpoint topic. An erasure never changes it. It looks
    like the folder of a live deployment on another cluster, and it may have the only copy of tables that are not restored yet.
    """
    until = (
        "you delete it, after a complete `fluvial storage backup`. "
        "If a deployment on another Kafka cluster uses it, keep it, and erase the id there"
    )
    try:
        others = [other for other in storage.list_other_deployments() if _has_rows(other)]
    except StorageUnavailableError as error:  # the permissions may end at the deployment's own folder
        return [Remaining(f"any other folder beside {storage} ({error.message})", until)]
    return [Remaining(f"folder {other}", until) for other in others]


def _has_rows(storage: FileStorage) -> bool:
    return any(storage.list_folders(f"{storage.root}/{name}") for name in ("tables", "state"))
