"""Reads the views through the API and with plain CQL all the time, and checks each row."""

import json
import math
import re
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from threading import Event
from typing import Any

import httpx
from cassandra.cluster import Session
from cassandra.query import ValueSequence

from fluvial.base.cassandra import DRIVER_ERRORS
from support.lifecycle.application import LISTING_VIEW, SHARED_VIEW, Declarations
from support.lifecycle.model import Model, Order
from support.lifecycle.producer import REGIONS
from support.trials.year.outages import Troubles

PAUSE_SECONDS = 1.0
# Of the rows in `SHARED_VIEW`, through which the ids of orders go in turn.
KINDS = 3
KEY_COLUMNS = {
    LISTING_VIEW: ("customer", "day"),
    "by_customer": ("customer",),
    "by_region": ("region",),
    SHARED_VIEW: ("kind",),
}
# It stands for a view whose keys are the ids in `LISTING_VIEW`.
LISTED_ORDERS = f"the orders in {LISTING_VIEW}"
# In `LISTING_VIEW`. If the count takes the name of another column, rows may have the old or the new meaning for a while.
_COUNT_NAME = re.compile(r"n(_\d+)?")

Row = Mapping[str, Any]


@dataclass
class Watch:
    """What was true when a step began, and the keys that each read has found since."""

    declarations: Declarations
    erased_ids: Collection[int]
    readings: list[tuple[str, list[object]]] = field(default_factory=list)


class Dashboard:
    """It reads some customers by key, and the small views whole. Reads may only fail while a server is away.

    Attributes:
        delays: the seconds from the acknowledgement of each of their orders until a read has found it.
        violations: the first of each kind.
    """

    def __init__(
        self, model: Model, api: httpx.Client, session: Session, customers: Sequence[str], troubles: Troubles
    ) -> None:
        self._model = model
        self._api = api
        self._session = session
        self._customers = customers
        self._troubles = troubles
        self._months = {order.placed.date().replace(day=1) for order in model.orders}
        self._order_counts = Counter(order.customer for order in model.orders)
        self._acknowledged_at: dict[int, float] = {}
        self.delays: list[float] = []
        self.counts = Counter[str]()
        self.violations: dict[str, str] = {}

    def await_order(self, order: Order) -> None:
        """Take note of an order that has just been acknowledged."""
        self._order_counts[order.customer] += 1
        self._acknowledged_at[order.id] = time.monotonic()

    @contextmanager
    def watching(self) -> Iterator[Watch]:
        """Read before the block, during it in a thread, and after it."""
        watch = Watch(self._model.declarations, self._model.erased_ids)
        is_over = Event()

        def keep_reading() -> None:
            while not is_over.wait(PAUSE_SECONDS):
                self._read_views(watch)

        self._read_views(watch)
        with ThreadPoolExecutor(1) as pool:
            reading = pool.submit(keep_reading)
            try:
                yield watch
            finally:
                is_over.set()
            reading.result()
        self._read_views(watch)
        self._acknowledged_at.clear()

    def _read_views(self, watch: Watch) -> None:
        for client, read in (("the API", self._read_api), ("CQL", self._read_cql)):
            for view in watch.declarations.write_selects():
                if (rows := self._try_reading(client, read, view)) is None:
                    continue
                watch.readings.append((view, [tuple(str(row[name]) for name in KEY_COLUMNS[view]) for row in rows]))
                for row in rows:
                    if problem := self._find_problem(view, row, watch):
                        self._add_violation(f"{client} shows a row of {view} that {problem}", row)
                if view == LISTING_VIEW:
                    self._note_orders({order_id for row in rows for order_id in _list_ids(row)}, watch)

    def _try_reading(self, client: str, read: Callable[[str], list[Row] | None], view: str) -> list[Row] | None:
        began = time.monotonic()
        try:
            rows = read(view)
        except (httpx.HTTPError, *DRIVER_ERRORS) as error:
            if self._troubles.has_lacked_server_since(began):
                self.counts["reads that failed in outages"] += 1
            elif view in self._model.declarations.write_selects():  # or it is being dropped
                self._add_violation(f"{client} cannot read {view}", repr(error))
            return None
        self.counts[f"reads with {client}"] += 1
        return rows

    def _read_api(self, view: str) -> list[Row] | None:
        """Return None while `fluvial apply` blocks the view, as its plan has announced."""
        keys = self._customers if "customer" in KEY_COLUMNS[view] else []
        response = self._api.get("/v1/query", params={"table": view, "format": "ndjson", "key": keys})
        if response.status_code == 503 and "being replaced" in response.text:
            return None
        if not response.is_success:
            raise httpx.HTTPError(response.text)
        return list(map(json.loads, response.text.splitlines()))

    def _read_cql(self, view: str) -> list[Row]:
        statements = {
            LISTING_VIEW: "SELECT customer, day, ids FROM daily WHERE customer IN %(customers)s AND month IN %(months)s",
            "by_customer": "SELECT customer, n FROM by_customer WHERE customer IN %(customers)s",
            "by_region": "SELECT region, spent FROM by_region",
            SHARED_VIEW: "SELECT kind, n FROM totals",
        }
        values = {"customers": ValueSequence(self._customers), "months": ValueSequence(self._months)}
        return [row._asdict() for row in self._session.execute(statements[view], values)]

    def _find_problem(self, view: str, row: Row, watch: Watch) -> str | None:
        """Return why no moment can have had this row."""
        if view == LISTING_VIEW:
            return self._find_listing_problem(row, watch)
        if view == "by_region":
            is_known = row["region"] in REGIONS or row["region"].startswith("wrong-")
            return None if is_known else "has a region that nobody has sent"
        if view == SHARED_VIEW:
            offset = max(watch.declarations.totals_offset, self._model.declarations.totals_offset)
            greatest_count = math.ceil(len(self._model.orders) / KINDS) + offset
        else:
            greatest_count = self._order_counts[row["customer"]] + 1  # one may await its acknowledgement
        return None if 0 < row["n"] <= greatest_count else "counts orders that nobody has sent"

    def _find_listing_problem(self, row: Row, watch: Watch) -> str | None:
        ids = _list_ids(row)
        if len(set(ids)) < len(ids):
            return "has an order twice"
        if max(ids) >= len(self._model.orders):
            return "has an order that nobody has sent"
        orders = [self._model.orders[order_id] for order_id in ids]
        if {(order.customer, str(order.placed.date())) for order in orders} != {(row["customer"], str(row["day"]))}:
            return "has an order of another customer or day"
        if any(order.id in watch.erased_ids and not order.is_expired for order in orders):
            return "has an erased order"
        # A renamed column is null until the row is written again.
        if any(value not in (None, len(ids)) for name, value in row.items() if _COUNT_NAME.fullmatch(name)):
            return "has another count than ids"
        return None

    def _note_orders(self, ids: set[int], watch: Watch) -> None:
        watch.readings.append((LISTED_ORDERS, list(ids)))
        for order_id in ids & set(self._acknowledged_at):
            acknowledged_at = self._acknowledged_at.pop(order_id)
            if not self._troubles.stopped_services.has_any_since(acknowledged_at):
                self.delays.append(time.monotonic() - acknowledged_at)

    def _add_violation(self, problem: str, example: object) -> None:
        self.counts["reads that broke a rule"] += 1
        if problem not in self.violations:
            self.violations[problem] = f"{time.strftime('%H:%M:%S')} {problem}: {str(example)[:500]}"
            print("VIOLATION", self.violations[problem], flush=True)


def _list_ids(row: Row) -> list[int]:
    return list(map(int, row["ids"].split()))
