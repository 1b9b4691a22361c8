"""The record keys of topics that are read by pipelines with ``event=``, the form of declarations without a `Topic`.

Without a `Topic`, existing producers use the first field that is in the keys of all pipelines of an event. A deployment keeps
that key, because another one would move events to partitions that do not have their windows. But a pipeline that is added later
must not change it. So where the pipelines disagree, those count that have been deployed without a repartition.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from fluvial.pipelines.declare.pipelines import Pipeline
from fluvial.stream_apps.plan.drafts import IsDeployed


@dataclass(frozen=True, slots=True)
class RecordKey:
    """The field that is a topic's record key (None: there is none), and what its operator should know about the choice."""

    field: str | None
    notice: str = ""


def choose_record_key(
    topic: str, stated: str | None, readers: Sequence[Pipeline], fields: Collection[str], is_deployed: IsDeployed
) -> RecordKey:
    """Return the record key of a topic.

    Args:
        topic: its name.
        stated: the key of its `Topic`; None if it has no such declaration.
        readers: the pipelines that have decided its key, in the order of their declaration.
        fields: the fields of its event.
        is_deployed: only called if the readers disagree.
    """
    expected = stated or _shared_field(readers[:1], fields)
    if all(expected in reader.key for reader in readers):
        return RecordKey(expected)
    deployed = {reader.name: is_deployed(reader) for reader in readers}
    deciding = [reader for reader in readers if deployed[reader.name]]
    if not deciding and stated is None:
        deciding = list(readers)
    chosen = _shared_field(deciding, fields)
    if chosen is None and stated is None:
        # Its producers were told the key in another way, so no pipeline can rely on it.
        return RecordKey(None)
    if chosen is not None and chosen != expected:
        cause = next(reader.name for reader in deciding if expected not in reader.key)
        return RecordKey(chosen, _changed_notice(topic, expected, chosen, cause))
    shared_by_all = _shared_field(readers, fields)
    if shared_by_all not in (None, expected) and None in deployed.values():
        return RecordKey(
            expected,
            f"the record key of {topic} is {expected}, but version 0.1 uses {shared_by_all} for these declarations; without the "
            "schema registry it is unknown whether this deployment has run that version",
        )
    return RecordKey(expected)


def _shared_field(readers: Sequence[Pipeline], fields: Collection[str]) -> str | None:
    candidates = [name for reader in readers[:1] for name in reader.key if name in fields]
    return next((name for name in candidates if all(name in reader.key for reader in readers)), None)


def _changed_notice(topic: str, expected: str | None, chosen: str, cause: str) -> str:
    return (
        f"the record key of {topic} is {chosen} instead of {expected}, because the key of pipeline {cause} lacks {expected}. "
        f"Rows are wrong if events were also published with the key {expected}, and key prefixes and `fluvial erase` "
        f"apply to {chosen}. To choose the key, declare a Topic as the source of {cause}: see docs/reference/upgrades.md#from-01"
    )
