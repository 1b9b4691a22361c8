"""Compares the rows in Cassandra with the model."""

from collections.abc import Iterator
from datetime import date

from fluvial.operations.audit.views.reference import compare_rows
from support.lifecycle.application import LISTING_VIEW
from support.lifecycle.model import Model, Status
from support.lifecycle.sites import Site


def require_equal_views(site: Site, model: Model) -> None:
    """Wait until all views equal DuckDB. The possible orders that they show must count from now on."""
    site.wait_for_views(lambda: _find_differences(site, model))
    model.mark(model.list_possible(_read_shown_days(site)), Status.COUNTED)


def _find_differences(site: Site, model: Model) -> Iterator[str]:
    shown_days = _read_shown_days(site)
    for view in model.declarations.write_selects():
        if difference := compare_rows(model.compute_rows(view, shown_days), site.read_rows(view)):
            yield f"{view} differs from SQL: {difference}"


def _read_shown_days(site: Site) -> dict[int, date]:
    return {int(order_id): day for _, day, ids, *_ in site.read_rows(LISTING_VIEW) for order_id in ids.split()}
