"""Finds the reasons why a deployed view cannot simply continue, so that `fluvial plan` can propose a rebuild.

Declarations are compared with what was read from Kafka before (`Deployed`): the checkpoints, the topics' offsets, and the newest
rebuild of each view. No server is contacted. A view's "description" has the parts of its declaration as texts by name, so that a
changed digest can be explained to the user. A rebuild's ``raised_by`` is added to ``worker.generation`` to give the view's
generation.
"""

from collections.abc import Iterable, Iterator, Mapping

from fluvial.base.transport.admin import TopicShape
from fluvial.base.transport.deployment import RebuildInput
from fluvial.deployment.changes.deployed import Deployed
from fluvial.stream_apps.declare.digest_suffixes import list_stored_forms
from fluvial.stream_apps.plan.digests import DIGEST, SELECT_OF
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.upgrade.released_plans import loses_plans_to_retention
from fluvial.stream_apps.plan.views.duckdb_version import describe_duckdb_change
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX, describe_view

_UNDESCRIBED = "its declaration differs from the one that the workers have computed"
_NO_VIEW = "it replaces a result of an earlier release"


def has_state(view: PlannedView, deployed: Deployed) -> bool:
    """Return whether workers have computed a view, or a rebuild of it has begun."""
    rebuild = deployed.deployment.rebuilds.get(view.name)
    return any(deployed.stored(view.name)) if rebuild is None else rebuild.status != "removed"


def view_changes(view: PlannedView, deployed: Deployed) -> list[str]:
    """Return the reasons why workers cannot continue the deployed state of a view. The list is empty if they can."""
    digests = list_deployed_digests(view, deployed)
    view = view.as_deployed(digests)
    stored = deployed.description(view.name)
    reasons = sorted({change for digest in digests if (change := describe_duckdb_change(digest, view.digest))})
    if not all(map(view.matches, digests)):
        reasons += [_NO_VIEW] if "window" in stored else _list_differences(stored, describe_view(view))
        reasons = reasons or [_explain_other_plan(view, stored)]
    return reasons + find_state_failures(view, deployed)


def _explain_other_plan(view: PlannedView, stored: Mapping[str, str]) -> str:
    """Return why the digest of a view differs although no part of its description does."""
    if loses_plans_to_retention(view):
        return "its deployed plan needs the events that the retention lets expire"
    if stored:
        return "its plan differs from the one that the workers have computed, as it can after an upgrade"
    return _UNDESCRIBED


def list_deployed_digests(view: PlannedView, deployed: Deployed) -> set[str]:
    """Return the digests of a view's states and of its last rebuild."""
    digests = {state.fingerprint for state in deployed.current(view.name)}
    rebuild = deployed.deployment.rebuilds.get(view.name)
    if rebuild is not None and rebuild.status != "removed":
        digests.add(rebuild.digest)
    return digests


def find_state_failures(view: PlannedView, deployed: Deployed) -> list[str]:
    """Return the reasons for a rebuild that do not depend on the declaration, such as lost checkpoints or deleted records."""
    failures = list(_find_rebuild_failures(view, deployed)) or missed_records(view.name, deployed)
    return failures or [*_find_lost_states(view, deployed), *_find_lost_shuffle(view.name, deployed)]


def _find_lost_shuffle(view: str, deployed: Deployed) -> Iterator[str]:
    """Yield a reason if the shared shuffle topic no longer has what a view needs."""
    start = deployed.shuffle_starts.get(view)
    if start is None or lost_checkpoints(start.topic, deployed):
        return
    log = deployed.log(start.topic)
    if start.shape != TopicShape(log.topic_id, len(log.end_offsets)):
        yield f"topic {start.topic} was deleted, or has got more partitions"
        return
    stored_partitions = {state.partition for state in deployed.current(view) if state.topic == start.topic}
    for partition, offset in enumerate(start.offsets):
        is_in_log = log.first_offsets[partition] <= offset <= log.end_offsets[partition]
        if not is_in_log and partition not in stored_partitions:
            yield f"the workers have no state of it in {start.topic}[{partition}]"
            return


def _find_lost_states(view: PlannedView, deployed: Deployed) -> Iterator[str]:
    """Yield the topics in which a partition has no state of a view, and whose records would not restore it."""
    rebuild = deployed.deployment.rebuilds.get(view.name)
    if not has_state(view, deployed) or (rebuild is not None and rebuild.is_unfinished):
        return
    stored = {(state.topic, state.partition) for state in deployed.current(view.name)}
    inputs = {table.topic: table for table in rebuild.inputs} if rebuild else {}
    topics = view.table_topics if view.name in deployed.shuffle_starts else view.topics
    seeded_topics = [topic for topic in view.topics.values() if topic in inputs and inputs[topic].seed]
    for topic in dict.fromkeys([*topics.values(), *seeded_topics]):
        table = inputs.get(topic, RebuildInput(topic, (), ()))
        starts = dict(enumerate(table.first_offsets))
        for partition, first in enumerate(deployed.log(topic).first_offsets):
            needs_state = first > starts.get(partition, 0) or (table.seed and partition in starts)
            if needs_state and (topic, partition) not in stored:
                yield f"the workers have no state of it in {topic}[{partition}]"
                break


def missed_records(owner: str, deployed: Deployed) -> list[str]:
    """Return a reason for each topic in which Kafka has deleted records after the checkpoints of ``owner``, a view or table.

    A running worker may have read past the gap, but it would stop at the next rebalance or restart.
    """
    topics = set()
    for state in deployed.states_by_owner.get(owner, ()):
        first_offsets = dict(enumerate(deployed.log(state.topic).first_offsets))
        if state.next_offset < first_offsets.get(state.partition, 0):
            topics.add(state.topic)
    return [f"Kafka has deleted records of {topic} that follow its checkpoints" for topic in sorted(topics)]


def describe_changes(stored: Mapping[str, str], declared: Mapping[str, str]) -> list[str]:
    """Return the differences between a stored and a declared description, or a general reason if no part differs."""
    return _list_differences(stored, declared) or [_UNDESCRIBED]


def _list_differences(stored: Mapping[str, str], declared: Mapping[str, str]) -> list[str]:
    changes = []
    for part in dict.fromkeys([*declared, *stored] if stored else []):
        before = stored.get(part)
        after = declared.get(part)
        if part == DIGEST or (after is not None and before in list_stored_forms(after)):
            continue
        if part.startswith(SELECT_OF):
            changes += [f"{part} has changed"] if before and after else []
        elif before is None or after is None:
            changes.append(f"{part} is new: {after}" if before is None else f"{part} is removed")
        else:
            changes.append(f"{part} changes from {before} to {after}")
    return changes


def lost_checkpoints(topic: str, deployed: Deployed) -> tuple[str, bool] | None:
    """Return why the checkpoints of a topic do not fit its log, and whether events are gone; None if they fit."""
    log = deployed.log(topic)
    for partition, manifest in sorted(deployed.checkpoints_of(topic).items()):
        stored_id = manifest.values.get("topic_id")
        partitions = manifest.values.get("partitions")
        if not log.end_offsets or (stored_id and log.topic_id and stored_id != log.topic_id):
            return f"topic {topic} was deleted{' and created again' if log.end_offsets else ''}", True
        if partition >= len(log.end_offsets) or manifest.next_offset > log.end_offsets[partition]:
            return f"{topic}[{partition}] has lost records that the workers have read", True
        if partitions not in (None, len(log.end_offsets)):
            return f"topic {topic} has {len(log.end_offsets)} partitions instead of {partitions}", False
    return None


def list_removed_views(catalog: Catalog, deployed: Deployed, committed_views: Iterable[str] = ()) -> list[str]:
    """Return the views that are no longer declared, but have a state, a rebuild, or commits of workers (``committed_views``)."""
    rebuilds = deployed.deployment.rebuilds
    names = {name for manifest in deployed.manifests.values() for name in manifest.ledger}
    names.update(deployed.states_by_owner, committed_views)
    names |= {name for name in rebuilds if "." not in name}
    names = {name for name in names if name not in catalog.results and not name.startswith(TABLE_PREFIX)}
    return sorted(name for name in names if name not in rebuilds or rebuilds[name].status != "removed")


def _find_rebuild_failures(view: PlannedView, deployed: Deployed) -> Iterator[str]:
    """Yield a reason if the last rebuild is not recorded, or if records that it still needs have been deleted."""
    raised_by = deployed.deployment.raised_by(view.name)
    if any(state.raised_by > raised_by for state in deployed.stored(view.name)):
        yield "the record of its last rebuild is lost"
    rebuild = deployed.deployment.rebuilds.get(view.name)
    if rebuild is None or rebuild.status != "log":
        return
    for part in rebuild.inputs:
        yield from _deleted_before_reading(view, part, rebuild.archive, deployed)


def _deleted_before_reading(view: PlannedView, part: RebuildInput, archive: str, deployed: Deployed) -> Iterator[str]:
    states = deployed.current(view.name)
    reached = {state.partition: state.next_offset for state in states if state.topic == part.topic}
    for partition, first in enumerate(deployed.log(part.topic).first_offsets[: len(part.first_offsets)]):
        # The seed has the offset at which the workers continue after an archive.
        start = first if archive else part.first_offsets[partition]
        if reached.get(partition, start) < first:
            yield f"retention has deleted records of {part.topic}[{partition}] before its rebuild had read them"
            return
