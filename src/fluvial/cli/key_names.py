"""Finds the permissions of a new API key that name nothing in the declarations."""

from collections.abc import Collection, Iterator, Sequence
from difflib import get_close_matches

from fluvial.base.web.keys import (
    ALL_RAW_TABLES,
    ALL_TABLES,
    RAW_PREFIX,
    STATUS_PERMISSION,
    format_permission,
    raw_permission,
)
from fluvial.errors import FluvialError
from fluvial.settings import Settings
from fluvial.stream_apps.plan.loading import load_undeployed_catalog

_OTHER_PERMISSIONS = (ALL_TABLES, ALL_RAW_TABLES, "alerts", STATUS_PERMISSION)
_PUBLISHED_ROLES = ("events", "lookup")


def describe_unknown_names(settings: Settings, topics: Sequence[str], tables: Sequence[str]) -> Iterator[str]:
    """Yield a warning for each. There are none without valid declarations, because keys are also made where those are missing."""
    if not settings.worker.declarations:
        return
    try:
        catalog = load_undeployed_catalog(settings)
    except FluvialError:
        return
    # Only the registry knows whether the shipped pipelines are deployed, and adding a key needs no server.
    shipped = load_undeployed_catalog(_with_only_shipped(settings))
    catalogs = (catalog, shipped)
    prefix = settings.kafka.topic_prefix
    known_topics = {
        topic.name.removeprefix(prefix) for one in catalogs for topic in one.topics if topic.role in _PUBLISHED_ROLES
    }
    for topic in topics:
        if topic.removeprefix(prefix) not in known_topics:
            yield f"--publish {topic}: no such table or topic is declared{_suggest(topic, known_topics)}"
    readable = {*_OTHER_PERMISSIONS, *(name for one in catalogs for name in one.results)}
    readable |= {raw_permission(name) for one in catalogs for name in one.tables}
    for table in tables:
        name = table.lower() if table.startswith(RAW_PREFIX) else table
        if name in readable:
            continue
        if raw_permission(table) in readable:
            yield f"--read {table}: this is a table, which needs --read {format_permission(raw_permission(table))}"
        else:
            kind = "table" if table.startswith(RAW_PREFIX) else "view or pipeline"
            suggestion = _suggest(format_permission(name), [format_permission(known) for known in readable])
            yield f"--read {format_permission(table)}: no such {kind} is declared{suggestion}"


def _with_only_shipped(settings: Settings) -> Settings:
    worker = settings.worker.model_copy(update={"declarations": "", "pipelines": "", "shipped": True})
    return settings.model_copy(update={"worker": worker})


def _suggest(name: str, known_names: Collection[str]) -> str:
    matches = get_close_matches(name, sorted(known_names), n=1)
    return f"; did you mean {matches[0]}?" if matches else ""
