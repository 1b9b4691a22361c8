"""Decides which of the shipped applications are deployed together with a user's declarations.

`loading` asks this. An "application" is a set of tables and views, and `APPLICATIONS` has the names of the views of each. The
setting ``worker.shipped`` chooses all, none or one of them, or is "auto". With "auto", a user with SQL and no pipelines gets the
applications that are read, named in ``worker.pipelines``, or already deployed. Other users get all applications whose names they
have not taken.
"""

import logging
from collections.abc import Sequence

from fluvial.settings import Settings
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.declare.shipped import APPLICATIONS, load_shipped
from fluvial.stream_apps.declare.sql.definitions import Macro, View
from fluvial.stream_apps.plan.deployed_subjects import HasSubject

log = logging.getLogger(__name__)


def choose_shipped(
    settings: Settings, declarations: Sequence[Declaration], has_subject: HasSubject
) -> list[Declaration]:
    """Return the applications that ``worker.shipped`` adds to some declarations.

    Raises:
        PipelineError: a view has a syntax error.
    """
    choice = settings.worker.shipped
    if choice != "auto":
        chosen = [load_shipped(name) for name in APPLICATIONS if choice in (True, name)]
        return [application for application in chosen if application not in declarations]
    own_names = {name.lower() for declaration in declarations for name in declaration.names}
    # A user's own copy of an application has the same names, and replaces it.
    candidates = [name for name, results in APPLICATIONS.items() if own_names.isdisjoint(results)]
    if any(declaration.sql for declaration in declarations) and not any(one.needs_translation for one in declarations):
        used_names = _find_used_names(settings, declarations)
        candidates = [
            name
            for name in candidates
            if used_names & {*APPLICATIONS[name]} or _is_deployed(settings, name, has_subject)
        ]
    return list(map(load_shipped, candidates))


def _find_used_names(settings: Settings, declarations: Sequence[Declaration]) -> set[str]:
    views = [view for declaration in declarations for view in declaration.views]
    macros = [macro for declaration in declarations for macro in declaration.macros]
    used_names = {name.strip() for name in settings.worker.pipelines.split(",")}
    results = [name for names in APPLICATIONS.values() for name in names]
    # Only a macro can assemble a name that no text contains.
    if macros or any(name in view.select.lower() for view in views for name in results):
        used_names |= _find_read_names(views, macros)
    return used_names


def _is_deployed(settings: Settings, application: str, has_subject: HasSubject) -> bool:
    """Return whether the registry has the schemas of an application's result topics."""
    # Two views are checked, because a single subject could be left over from a user's view of that name.
    answers = [
        has_subject(settings.kafka.topic(f"fluvial.{name}") + "-value") for name in APPLICATIONS[application][:2]
    ]
    if None not in answers or "url" not in settings.registry.model_fields_set:
        return all(answers)
    # This is the safer guess: without the application, `fluvial apply` would drop its deployed views.
    log.warning("the registry does not say whether %s.sql is deployed: assuming so. Set worker.shipped", application)
    return True


def _find_read_names(views: Sequence[View], macros: Sequence[Macro]) -> set[str]:
    from fluvial.stream_apps.plan.views.expansion import ViewExpander, order_macros  # these load DuckDB
    from fluvial.stream_apps.plan.views.references import find_references

    expanded = map(ViewExpander(views, order_macros(macros), {}).expand, views)
    bodies = [View(macro.name, select) for macro in macros for select in macro.selects]
    return {reference.name.lower() for view in (*expanded, *bodies) for reference in find_references(view)}
