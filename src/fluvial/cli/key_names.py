"""Checks the names in the permissions of a new API key against the declarations, for ``fluvial keys add``.

A value of ``--read`` that cannot be a permission is an error. A name that is merely not declared gives a warning, because the
table or view may be declared later or elsewhere.
"""

import re
from collections.abc import Collection, Iterator, Sequence
from difflib import get_close_matches

from fluvial.base.web.keys import ALL_TABLES, ALL_VIEWS, STATUS_PERMISSION, TABLE_PREFIX, ApiKeyError
from fluvial.errors import FluvialError
from fluvial.settings import Settings
from fluvial.stream_apps.plan.loading import load_undeployed_catalog

_OTHER_PERMISSIONS = (ALL_VIEWS, ALL_TABLES, "alerts", STATUS_PERMISSION)
# These look like permissions, so a key with one would be useless unless a view has that name.
_MISLEADING_NAMES = ("all", "pipeline")


def require_permissions(settings: Settings, permissions: Sequence[str]) -> None:
    """Raise an `ApiKeyError` for a value of ``--read`` that is evidently no permission."""
    for permission in permissions:
        is_malformed = ":" in permission.removeprefix(TABLE_PREFIX)
        if is_malformed or (permission in _MISLEADING_NAMES and not _is_declared_view(settings, permission)):
            raise ApiKeyError(
                f"--read {permission}: there is no such permission",
                hint=f"use the name of a view, {TABLE_PREFIX}NAME, or one of {', '.join(_OTHER_PERMISSIONS)}",
            )


def _is_declared_view(settings: Settings, name: str) -> bool:
    return bool(settings.worker.declarations) and name in load_undeployed_catalog(settings).results


def describe_unknown_names(settings: Settings, topics: Sequence[str], tables: Sequence[str]) -> Iterator[str]:
    """Yield a warning for each value of ``--publish`` (``topics``) and of ``--read`` (``tables``) that is not declared.

    Without valid declarations, there are no warnings, because keys are also made on machines that lack them.
    """
    if not settings.worker.declarations:
        return
    try:
        catalog = load_undeployed_catalog(settings)
    except FluvialError:
        return
    # Only the registry knows whether the shipped views are deployed, and adding a key needs no server.
    shipped = load_undeployed_catalog(_with_only_shipped(settings))
    catalogs = (catalog, shipped)
    prefix = settings.kafka.topic_prefix
    known_topics = {topic.removeprefix(prefix) for one in catalogs for topic in one.event_topics}
    for topic in topics:
        if topic.removeprefix(prefix) not in known_topics:
            yield f"--publish {topic}: no such table or topic is declared{_suggest(topic, known_topics)}"
    readable = {*_OTHER_PERMISSIONS, *(name for one in catalogs for name in one.results)}
    # The archived events of topics need the permission for a table too.
    inputs = {re.sub(r"\W", "_", topic) for topic in known_topics}
    inputs.update(name for one in catalogs for name in one.tables)
    readable |= {TABLE_PREFIX + name.lower() for name in inputs}
    for table in tables:
        name = table.lower() if table.startswith(TABLE_PREFIX) else table
        if name in readable:
            continue
        if (permission := TABLE_PREFIX + table.lower()) in readable:
            yield f"--read {table}: this is a table, which needs --read {permission}"
        else:
            kind = "table" if table.startswith(TABLE_PREFIX) else "view"
            yield f"--read {table}: no such {kind} is declared{_suggest(name, readable)}"


def _with_only_shipped(settings: Settings) -> Settings:
    worker = settings.worker.model_copy(update={"declarations": "", "pipelines": "", "shipped": True})
    return settings.model_copy(update={"worker": worker})


def _suggest(name: str, known_names: Collection[str]) -> str:
    matches = get_close_matches(name, sorted(known_names), n=1)
    return f"; did you mean {matches[0]}?" if matches else ""
