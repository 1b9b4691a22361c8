"""The unfinished plan, which the passes of `fluvial.stream_apps.plan.planner` read and complete."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from fluvial.settings import KafkaSettings
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.declare.sql.definitions import Macro, SavedQuery, SqlTable
from fluvial.stream_apps.declare.sql.functions import Function
from fluvial.stream_apps.declare.topics import Topic
from fluvial.stream_apps.plan.views.planned import PlannedView


@dataclass(slots=True)
class GraphDraft:
    """The inputs of a `Catalog`, and what the planner's passes have derived from them so far.

    Attributes:
        declarations: the parsed SQL files and Python modules.
        kafka: the settings with the topic prefix. All topic names here include that prefix.
        event_topics: the topics to which producers publish, by name.
        schemas: the Avro schema of each topic.
        notices: each warning, with the names of the tables or views that it is about.
        functions: the Python functions that SQL can call.
        views: the materialized views, with their plans.
        saved_views: the views without ``MATERIALIZED``, which store nothing and run when they are read.
    """

    declarations: Sequence[Declaration]
    kafka: KafkaSettings
    event_topics: dict[str, Topic] = field(default_factory=dict)
    schemas: dict[str, dict[str, Any]] = field(default_factory=dict)
    notices: dict[str, set[str]] = field(default_factory=dict)
    tables: dict[str, SqlTable] = field(default_factory=dict)
    functions: dict[str, Function[..., Any]] = field(default_factory=dict)
    views: dict[str, PlannedView] = field(default_factory=dict)
    saved_views: dict[str, SavedQuery] = field(default_factory=dict)
    macros: dict[str, Macro] = field(default_factory=dict)

    def add_notices(self, names: Sequence[str], notices: Iterable[str]) -> None:
        """Warn about some tables or views."""
        for notice in notices:
            self.notices.setdefault(notice, set()).update(names)
