"""Says which orders and which rows of customers count. It knows nothing of tasks, snapshots or offsets."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from datetime import date, datetime
from enum import Enum, auto

from fluvial.operations.audit.views.reference import Row
from support.lifecycle.application import SHARED_VIEW, Declarations
from support.simulated.polled_rows import compute_expected


class Status(Enum):
    COUNTED = auto()
    #: A command has announced that it may be lost. Once a view shows it, it is counted.
    POSSIBLE = auto()
    #: It is possible, and a redrive makes it count.
    DEAD_LETTER = auto()
    #: It has expired and was erased, so only shared totals have it.
    ANONYMOUS = auto()
    GONE = auto()


@dataclass(frozen=True)
class Order:
    """Ids count up from 0, in the order of sending."""

    id: int
    customer: str
    placed: datetime
    cents: int
    is_expired: bool


@dataclass(frozen=True)
class Move:
    """A record of the changing table. Without a region, it deletes the row. Without a version, its key forgets that too."""

    customer: str
    changed: datetime | None
    region: str | None


@dataclass(frozen=True, eq=False)
class Mistake:
    """A statement or an import: the orders that it deletes, the numbers of its moves, or the new times of orders by id."""

    is_deletion: bool
    orders: Collection[Order] = ()
    moves: Collection[int] = ()
    corrections: Mapping[int, datetime] = field(default_factory=dict)


@dataclass
class Model:
    """``first_kept_id`` is that of the oldest order that Kafka still has."""

    declarations: Declarations
    orders: list[Order] = field(default_factory=list)
    statuses: dict[int, Status] = field(default_factory=dict)
    #: By a number that counts up.
    moves: dict[int, Move] = field(default_factory=dict)
    move_count: int = 0
    first_kept_id: int = 0
    #: Those that are not undone.
    mistakes: tuple[Mistake, ...] = ()
    #: The ids of the orders that no undo brings back.
    erased_ids: frozenset[int] = frozenset()
    #: The ids of all orders that were ever corrected, and of those whose correction may have been lost.
    corrected_ids: frozenset[int] = frozenset()
    doubted_ids: frozenset[int] = frozenset()

    def copy(self) -> "Model":
        return replace(self, orders=list(self.orders), statuses=dict(self.statuses), moves=dict(self.moves))

    def select(self, *statuses: Status) -> list[Order]:
        return [order for order in self.orders if self.statuses[order.id] in statuses]

    def list_stored_orders(self) -> list[Order]:
        return [order for order in self.select(Status.COUNTED) if not order.is_expired]

    def list_customers(self) -> dict[str, Move]:
        """Return the rows of the changing table. Among equal versions, the last record counts."""
        newest: dict[str, Move] = {}
        for _, move in sorted(self.moves.items()):
            if move.changed is None:
                newest.pop(move.customer, None)
            elif move.changed >= newest.get(move.customer, move).changed:
                newest[move.customer] = move
        return {customer: move for customer, move in newest.items() if move.region is not None}

    def has_gap_since(self, saved: "Model") -> bool:
        return self.first_kept_id > len(saved.orders)

    # --- changes

    def add_order(self, order: Order) -> None:
        self.statuses[order.id] = Status.COUNTED if self.declarations.accepts(order.cents) else Status.DEAD_LETTER
        self.orders.append(order)  # last, because an overlapping operation may look up its status

    def withdraw_last_order(self) -> None:
        """It has not reached Kafka, so no undo or redrive brings it back."""
        del self.statuses[self.orders.pop().id]

    def add_move(self, move: Move) -> None:
        self.moves[self.move_count] = move
        self.move_count += 1

    def mark(self, orders: Iterable[Order], status: Status) -> None:
        self.statuses |= {order.id: status for order in orders}

    def declare(self, declarations: Declarations) -> None:
        """The rows that a check removes may return when it goes."""
        self.declarations = declarations
        refused = [order for order in self.list_stored_orders() if not declarations.accepts(order.cents)]
        self.mark(refused, Status.POSSIBLE)

    def erase(self, customer: str) -> None:
        for order in self.orders:
            if order.customer == customer:
                self.statuses[order.id] = Status.ANONYMOUS if order.is_expired else Status.GONE
                self.erased_ids |= {order.id}
        for number, move in list(self.moves.items()):  # the traffic of an overlapping operation may add some
            if move.customer == customer:
                del self.moves[number]

    def forget_log(self) -> None:
        """Kafka no longer has any order."""
        self.first_kept_id = len(self.orders)

    def undo(self, saved: "Model", named: Mistake | None) -> None:
        """Return to an earlier moment, and take the later records again, except for a named mistake, or else all deletions."""
        later = [one for one in self.mistakes if one not in saved.mistakes]
        undone = [one for one in later if (one is named if named else one.is_deletion)]
        for order in self.orders:
            self.statuses[order.id] = self._choose_undone_status(order, saved)
        kept = [one for one in later if one not in undone]
        self.mark((order for one in kept for order in one.orders), Status.GONE)
        self.mistakes = (*saved.mistakes, *kept)
        # A correction adds a missing order, and a deletion that follows an undone one names the corrected time.
        unclear = [one for one in self.select(Status.GONE) if one.id in self.corrected_ids]
        self.mark(unclear, Status.POSSIBLE)
        self.doubted_ids |= self.corrected_ids if self.has_gap_since(saved) else {one.id for one in unclear}
        undone_moves = {number for one in undone for number in one.moves}
        later_numbers = [number for number in self.moves if number >= saved.move_count and number not in undone_moves]
        self.moves = saved.moves | {number: self.moves[number] for number in later_numbers}
        self.declare(saved.declarations)

    def _choose_undone_status(self, order: Order, saved: "Model") -> Status:
        status = self.statuses[order.id]
        if order.id in self.erased_ids:
            return status
        if order.id in saved.statuses:
            has_left_queue = saved.statuses[order.id] is Status.DEAD_LETTER and status is not Status.DEAD_LETTER
            return Status.POSSIBLE if has_left_queue else saved.statuses[order.id]
        if order.id >= self.first_kept_id and saved.declarations.accepts(order.cents):
            return Status.COUNTED
        return status if status is Status.DEAD_LETTER else Status.POSSIBLE

    def lose_storage(self, backup: "Model") -> None:
        """Nothing changes if Kafka has all records since the backup."""
        if self.has_gap_since(backup):
            self.doubted_ids |= self.corrected_ids
            unsaved = [
                order for order in self.list_stored_orders() if backup.statuses.get(order.id) is not Status.COUNTED
            ]
            self.mark((order for order in unsaved if order.id < self.first_kept_id), Status.POSSIBLE)

    def lose_kafka(self) -> None:
        self.mark(self.select(Status.DEAD_LETTER), Status.POSSIBLE)
        self.forget_log()

    def lose_kafka_and_storage(self, backup: "Model") -> None:
        """Only the backup is left. The present files apply to it."""
        self.statuses = dict.fromkeys(self.statuses, Status.GONE) | backup.statuses
        self.moves = dict(backup.moves)
        self.doubted_ids |= self.corrected_ids
        self.lose_kafka()
        self.declare(self.declarations)

    # --- the expected rows

    def list_possible(self, shown_ids: Collection[int]) -> list[Order]:
        """Return the shown orders that need not count, but may."""
        orders = self.select(Status.POSSIBLE, Status.DEAD_LETTER)
        return [order for order in orders if order.id in shown_ids and self.declarations.accepts(order.cents)]

    def find_time(self, order: Order, shown_days: Mapping[int, date]) -> datetime:
        """Return the time of an order after its corrections. If that is in doubt, the day that the views show decides."""
        if order.id in self.doubted_ids and order.id in shown_days:
            return datetime.combine(shown_days[order.id], order.placed.timetz())
        times = [one.corrections[order.id] for one in self.mistakes if order.id in one.corrections]
        return times[-1] if times else order.placed

    def compute_rows(self, view: str, shown_days: Mapping[int, date]) -> list[Row]:
        """Return what DuckDB returns for the text of a view."""
        orders = self.select(Status.COUNTED) + self.list_possible(shown_days)
        orders = [replace(order, placed=self.find_time(order, shown_days)) for order in orders]
        if view == SHARED_VIEW:
            orders += self.select(Status.ANONYMOUS)
        cents = self.declarations.cents_names[-1]
        views = ", ".join(f"{name} AS ({select})" for name, select in self.declarations.write_selects().items())
        return compute_expected(
            f"WITH {views} FROM {view}",
            orders=[
                {"id": one.id, "customer": one.customer, "placed": one.placed.replace(tzinfo=None), cents: one.cents}
                for one in orders
            ],
            customers=[{"customer": one.customer, "region": one.region} for one in self.list_customers().values()],
        )
