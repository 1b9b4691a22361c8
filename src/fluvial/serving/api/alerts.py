"""Reads the alerts for ``GET /v1/alerts`` from Cassandra, and encodes the response. All of it blocks.

An alert is firing until it is resolved or withdrawn. Without ``from``, a response has the firing alerts of any age, and the other
alerts of the recent history.
"""

import dataclasses
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from itertools import islice
from typing import NamedTuple

import pyarrow.compute as pc

from fluvial.base.output.json_values import json_rows
from fluvial.base.query import QueryError, TimeRange, iso
from fluvial.serving.alerts.stored import TABLE, AlertRanges, clip_ranges
from fluvial.serving.api import queries
from fluvial.serving.api.access import ReadAccess
from fluvial.serving.api.context import Api
from fluvial.serving.api.parameters import AlertsParameters, RowsRequest, parse_rfc3339, span
from fluvial.serving.api.problems import ApiError
from fluvial.stream_apps.declare.alerts import FIRING


class _Alert(NamedTuple):
    """An alert as JSON ``text``, with the ``start`` of its window, by which alerts are sorted."""

    start: datetime
    text: str


class AlertList:
    """The alerts that a request selects, and that its caller may read."""

    def __init__(self, api: Api, access: ReadAccess, parameters: AlertsParameters) -> None:
        """Check the request, without reading.

        Raises:
            ApiError: it is invalid, or access is denied.
        """
        self._api = api
        self._access = access
        self._parameters = parameters
        self._ranges = _parse_ranges(parameters.from_, parameters.to)
        self._rules = tuple(dict.fromkeys(parameters.rule))
        if len(self._rules) > api.limits.keys:
            message = f"{len(self._rules):,} rules in one request"
            raise ApiError("too-much", message, where="rule", hint="send several requests")
        # A partition contains a rule's alerts on all series, so the prefix is applied to each alert instead of the query.
        self._table_access = dataclasses.replace(access, grant=dataclasses.replace(access.grant, prefix=""))
        self._table_access.check_table(TABLE)

    def read_json(self) -> str:
        """Return the body of the response.

        Raises:
            ApiError: Cassandra does not respond.
        """
        state, limit, history = self._parameters.state, self._parameters.limit, self._ranges.history
        alerts = []
        if self._ranges.firing != history and state in (None, FIRING):
            # Firing alerts are read first, so that other alerts cannot push them beyond the limit.
            alerts = self._read_newest(self._find_firing_ranges(), pc.field("state") == FIRING, limit)
            condition = None if state else pc.field("state") != FIRING
        else:
            condition = pc.field("state") == state if state else pc.scalar(True)
        if condition is not None:
            rules = self._rules or queries.rules(self._api.rules)
            alerts += self._read_newest({rule: [history] for rule in rules}, condition, limit - len(alerts))
        texts = ",".join(alert.text for alert in _sort_newest_first(alerts))
        return f'{{"from":"{iso(history.begin)}","to":"{iso(history.end)}","alerts":[{texts}]}}'

    def _find_firing_ranges(self) -> dict[str, list[TimeRange]]:
        try:
            ranges = self._api.reader.alert_ranges()
        except QueryError as e:
            raise queries.unavailable(e, TABLE) from e
        return {rule: clip_ranges(ranges.get(rule, ()), self._ranges.firing) for rule in self._rules or ranges}

    def _read_newest(self, ranges: dict[str, list[TimeRange]], condition: pc.Expression, limit: int) -> list[_Alert]:
        alerts: list[_Alert] = []
        for rule, spans in ranges.items():
            alerts += islice(self._read_rule(rule, spans, condition), limit)
        return _sort_newest_first(alerts)[:limit]

    def _read_rule(self, rule: str, spans: Iterable[TimeRange], condition: pc.Expression) -> Iterator[_Alert]:
        """Yield the alerts of a rule, newest first."""
        api, keys = self._api, self._parameters.key
        for within in (one for one in spans if one.begin < one.end):
            request = RowsRequest(TABLE, ((rule,),), within, (), "newest", 0, None, 1, self._parameters.consistency)
            planned = queries.plan_query(api.reader, request, api.cursors, self._table_access)
            for page in queries.pages(api.reader, planned.query, planned.consistency):
                batch = planned.rows_of(page).filter(condition)
                columns = (batch.column(name).to_pylist() for name in ("window_start", "pipeline", "key"))
                for start, view, key, text in zip(*columns, json_rows(batch).to_pylist(), strict=True):
                    if (not keys or key in keys) and self._access.may_read_alert(view, key):
                        yield _Alert(start, text)


def _parse_ranges(begin: str | None, end: str | None) -> AlertRanges:
    if begin is not None and end is not None:
        within = span(begin, end)
        return AlertRanges(within, within)
    return AlertRanges.from_bounds(
        None if begin is None else parse_rfc3339(begin, "from"),
        None if end is None else parse_rfc3339(end, "to"),
        datetime.now(UTC),
    )


def _sort_newest_first(alerts: Iterable[_Alert]) -> list[_Alert]:
    return sorted(alerts, key=lambda alert: alert.start, reverse=True)
