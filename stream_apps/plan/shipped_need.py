"""Decides whether SQL files are deployed with the shipped pipelines, for ``worker.shipped = "auto"``."""

import logging
from collections.abc import Sequence

from fluvial.settings import Settings
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.declare.sql.definitions import Macro, View
from fluvial.stream_apps.declare.topics import SHIPPED_TABLES
from fluvial.stream_apps.plan.deployed_subjects import HasSubject

log = logging.getLogger(__name__)

# Every release has shipped these. One alone could be left from a user's view of that name.
_MARKERS = ("sensor_minute", "hashtag_minute")


def needs_shipped(settings: Settings, declarations: Sequence[Declaration], has_subject: HasSubject) -> bool:
    """Return whether a view or a setting names a shipped pipeline, or the deployment has them.

    Raises:
        PipelineError: a view has a syntax error.
    """
    views = [view for declaration in declarations for view in declaration.views]
    own_names = {view.name.lower() for view in views}
    own_names |= {table.name.lower() for declaration in declarations for table in declaration.tables}
    used_names = {name.strip() for name in settings.worker.pipelines.split(",")}
    macros = [macro for declaration in declarations for macro in declaration.macros]
    # Only a macro can assemble a name that no text contains.
    if macros or any(name in view.select.lower() for view in views for name in SHIPPED_TABLES):
        used_names |= _find_read_names(views, macros)
    if settings.sink.raw_readings or (used_names - own_names) & SHIPPED_TABLES:
        return True
    if own_names.issuperset(_MARKERS):
        return False
    answers = [has_subject(settings.kafka.topic(f"fluvial.{name}") + "-value") for name in _MARKERS]
    if None not in answers:
        return all(answers)
    if "url" not in settings.registry.model_fields_set or own_names & SHIPPED_TABLES:
        return False
    # This is the safe mistake: a worker stops if their topics are missing, but it discards the state of what is not declared.
    log.warning("the registry does not say whether the shipped pipelines are deployed: assuming so. Set worker.shipped")
    return True


def _find_read_names(views: Sequence[View], macros: Sequence[Macro]) -> set[str]:
    from fluvial.stream_apps.plan.views.expansion import ViewExpander, order_macros  # these load DuckDB
    from fluvial.stream_apps.plan.views.references import find_references

    expanded = map(ViewExpander(views, order_macros(macros), {}).expand, views)
    bodies = [View(macro.name, select) for macro in macros for select in macro.selects]
    return {reference.name.lower() for view in (*expanded, *bodies) for reference in find_references(view)}
