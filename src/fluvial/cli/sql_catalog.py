"""Plans no more of the declarations than the statements of ``fluvial sql`` need.

Planning the views would take most of the command's time. But their tables in Cassandra describe themselves, and a stored table
does not depend on its views.
"""

import json
from collections.abc import Set
from dataclasses import replace
from functools import cached_property

from fluvial.errors import FluvialError
from fluvial.operations.writing.scripts import Insert, ScriptQuery, read_script
from fluvial.serving.sql.statements import FILL_GAPS, SERIES_FUNCTIONS, check_text
from fluvial.settings import Settings
from fluvial.stream_apps.declare.sql.grammar import serialize_syntax
from fluvial.stream_apps.declare.topics import POSTS
from fluvial.stream_apps.plan.applied_loading import read_applied_declarations
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.loading import plan_declarations
from fluvial.stream_apps.plan.views.references import list_read_names
from fluvial.stream_apps.plan.views.syntax import walk


class SqlCatalogs:
    """Reads the applied declarations once, and plans either all of them or only the tables.

    ``wait_seconds`` is set for ``--wait``, which needs the plans of the views that a statement reads. Invalid declarations raise
    a `FluvialError`.
    """

    def __init__(self, settings: Settings, wait_seconds: float | None = None) -> None:
        self._settings = settings
        self._declared = read_applied_declarations(settings)
        self._declarations = self._declared.declarations
        self._waits_for_views = wait_seconds is not None

    @cached_property
    def complete(self) -> Catalog:
        """The catalog that all other commands have."""
        return plan_declarations(self._settings, self._declared)

    @property
    def view_names(self) -> list[str]:
        """The names of the materialized views."""
        return [view.name for one in self._declarations for view in one.views if view.is_materialized]

    def choose(self, text: str) -> Catalog:
        """Return a catalog of only the tables if that is certain to suffice for a text, and otherwise the complete one."""
        try:
            catalog = self._plan_tables()
            if catalog is not None and self._is_sufficient(catalog, text):
                return catalog
        except FluvialError, RecursionError:
            return self.complete  # with which the error recurs, and can name views
        return self.complete

    def _plan_tables(self) -> Catalog | None:
        """Return a catalog without views; None if Python declarations or settings may refer to other tables or topics."""
        settings = self._settings
        declarations = self._declarations
        topics = {settings.kafka.topic(table.topic) for one in declarations for table in one.tables}
        private_fields = f"{settings.gateway.pseudonyms},{settings.gateway.dropped_fields}".split(",")
        private_topics = {field.strip().rpartition(":")[0] for field in private_fields} - {""}
        has_other_private_topics = private_topics - topics - {settings.kafka.topic(POSTS.name)}
        needs_translation = any(one.needs_translation for one in declarations)
        if needs_translation or has_other_private_topics or settings.worker.pipelines:
            return None
        return Catalog([replace(one, views=(), macros=()) for one in declarations], settings.kafka)

    def _is_sufficient(self, catalog: Catalog, text: str) -> bool:
        check_text(text)
        readable_names = {name.lower() for name in catalog.tables}
        if not self._waits_for_views:  # a wait follows the topics of the view's plan
            readable_names |= {name.lower() for name in self.view_names}
        for statement in read_script(text, catalog):
            if not isinstance(statement, ScriptQuery | Insert):
                return False
            query = statement.source if isinstance(statement, Insert) else statement.text
            if not self._reads_only(query, readable_names):
                return False
        return True

    def _reads_only(self, query: str, names: Set[str]) -> bool:
        tree = json.loads(serialize_syntax(query))
        if tree["error"]:
            return False
        parts = list(walk(tree))
        macros = {macro.name.lower() for one in self._declarations for macro in one.macros}
        # These can read tables that the query does not name after FROM.
        calls_macro = any(
            part.get("function_name", "").lower() in {FILL_GAPS, *SERIES_FUNCTIONS, *macros} for part in parts
        )
        lists_tables = any(part.get("type") == "SHOW_REF" and not part.get("query") for part in parts)
        return not calls_macro and not lists_tables and list_read_names(tree) <= names
