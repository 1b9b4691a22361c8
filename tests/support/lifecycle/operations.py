"""The operations: what the operator does, and what that means for the model.

Each takes one of its variants. It need not wait for the views, because they are compared after every step.
"""

import random
import re
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from itertools import combinations

from support.lifecycle.advice import Consent, Operator
from support.lifecycle.application import Declarations
from support.lifecycle.comparison import require_equal_views
from support.lifecycle.model import Mistake, Model, Move, Status
from support.lifecycle.producer import (
    BUSY_CUSTOMER,
    CUSTOMERS,
    ERASED_CUSTOMER,
    MISTAKEN_CUSTOMERS,
    SMALL_CENTS,
    Producer,
)
from support.lifecycle.sites import SQL_FILE, STASHED_FILE, LifecycleError, Site, discard_draft, read_intended_sql
from support.simulated.command_line import SYSTEMS

LOSSES = tuple("+".join(lost) for count in range(1, len(SYSTEMS) + 1) for lost in combinations(SYSTEMS, count))
MISTYPED_YEAR = datetime(2062, 3, 2, tzinfo=UTC)


@dataclass(frozen=True)
class WayBack:
    """A printed undo, the model at its snapshot, and the number of backups before that."""

    command: str
    saved: Model
    backup_count: int
    mistake: Mistake | None = None


@dataclass
class Lifecycle:
    """A deployment, and what its operator remembers."""

    site: Site
    model: Model
    producer: Producer
    rng: random.Random
    ways_back: list[WayBack] = field(default_factory=list)
    #: The model at the last backup. None if the operator must take another before the storage is lost.
    backup: Model | None = None
    backup_count: int = 0
    #: Whether only Kafka has something that must not be lost with it: an erasure, or the order of overlapping commands.
    backup_needs_kafka: bool = False

    @property
    def backup_folder(self) -> str:
        return str(self.site.folder / "backup")


Operation = Callable[[Lifecycle, Operator, str], None]


def edit_view(life: Lifecycle, operator: Operator, variant: str) -> None:
    declared = life.model.declarations
    match variant:
        case "totals":
            _apply(life, operator, replace(declared, totals_offset=declared.totals_offset + 1))
        case "join":
            _apply(life, operator, replace(declared, join_offset=declared.join_offset + 1))
        case "drop_column":
            _apply(life, operator, replace(declared, has_daily_maximum=False), Consent.LOSSES)
        case "drop":
            _apply(life, operator, replace(declared, has_totals=False), Consent.LOSSES)


def edit_table(life: Lifecycle, operator: Operator, variant: str) -> None:
    declared = life.model.declarations
    if variant == "widen" and declared.fee_type:
        _apply(life, operator, replace(declared, fee_type="BIGINT" if declared.fee_type == "INTEGER" else "DOUBLE"))
        return
    if variant != "check":
        _apply(life, operator, replace(declared, added_columns=declared.added_columns + 1))
        return
    stored_orders = life.model.list_stored_orders()
    limit = max((declared.cents_limit or 1_000) // 2, SMALL_CENTS)
    _apply(life, operator, replace(declared, cents_limit=limit), Consent.LOSSES)
    refused_count = sum(order.cents >= limit for order in stored_orders)
    announced = re.search(r"(\d+) of its [\d,]+ stored rows", operator.output)
    if refused_count != (int(announced[1]) if announced else 0):
        raise LifecycleError(f"the check removes {refused_count} rows, but the plan says:\n{operator.output}")


def rename(life: Lifecycle, operator: Operator, variant: str) -> None:
    """The variants with "reuse" drop another column, and take its name."""
    declared = life.model.declarations
    if variant == "table_reuse" and declared.fee_type:
        renamed = replace(declared, cents_names=(*declared.cents_names, "fee"), fee_type=None)
        _apply(life, operator, renamed, Consent.LOSSES)
        return
    if variant == "view_reuse" and "most" not in declared.count_names:
        renamed = replace(declared, count_names=(*declared.count_names, "most"), has_daily_maximum=False)
        _apply(life, operator, renamed, Consent.LOSSES)
        return
    if variant.startswith("table"):
        renamed = replace(declared, cents_names=(*declared.cents_names, f"cents_{len(declared.cents_names)}"))
    else:
        renamed = replace(declared, count_names=(*declared.count_names, f"n_{len(declared.count_names)}"))
    _apply(life, operator, renamed)


def draft(life: Lifecycle, operator: Operator, variant: str) -> None:
    """Edit or break the file, and leave it so until a later step needs `fluvial apply`."""
    folder = life.site.folder
    declared = life.model.declarations
    (folder / STASHED_FILE).write_text(read_intended_sql(folder))
    drafts = {
        "view": replace(declared, totals_offset=declared.totals_offset + 1, join_offset=declared.join_offset + 1),
        "table": replace(declared, added_columns=declared.added_columns + 1, cents_limit=1),
        "removal": replace(declared, has_totals=False, has_daily_maximum=False),
    }
    texts = {name: edited.write_sql() for name, edited in drafts.items()}
    texts |= {"typo": declared.write_sql().replace("CREATE", "CRAETE"), "empty": ""}
    (folder / SQL_FILE).write_text(texts[variant])


def restart(life: Lifecycle, operator: Operator, variant: str) -> None:
    life.site.restart(variant.split("+"))


def rebuild(life: Lifecycle, operator: Operator, variant: str) -> None:
    names = ",".join(life.model.declarations.write_selects()) if variant == "views" else variant
    _run_undoable(life, operator, f"apply --rebuild {names}", Consent.NOTHING, life.model.copy())


def resize_up(life: Lifecycle, operator: Operator, _: str) -> None:
    _resize(life, operator, life.site.count_tasks() + 1)


def resize_down(life: Lifecycle, operator: Operator, _: str) -> None:
    if life.site.count_tasks() == 1:
        _resize(life, operator, 3)
    _resize(life, operator, life.site.count_tasks() - 1)


def add_partitions(life: Lifecycle, operator: Operator, _: str) -> None:
    life.site.add_partitions()
    life.producer.send_small_orders(CUSTOMERS[:-1])
    operator.run("apply")


def delete_events(life: Lifecycle, operator: Operator, _: str) -> None:
    saved = life.model.copy()
    # An erasure may overlap.
    orders = [order for order in saved.list_stored_orders() if order.customer != ERASED_CUSTOMER]
    deleted = [orders[0], *life.rng.sample(orders[1:-1], 1), orders[-1]] if len(orders) > 2 else orders
    life.model.mark(deleted, Status.GONE)
    ids = ", ".join(str(order.id) for order in deleted)
    _run_mistake(life, operator, f'sql "DELETE FROM orders WHERE id IN ({ids})"', saved, Mistake(True, orders=deleted))


def delete_rows(life: Lifecycle, operator: Operator, _: str) -> None:
    saved = life.model.copy()
    for customer, row in saved.list_customers().items():
        if customer in MISTAKEN_CUSTOMERS:
            life.model.add_move(Move(customer, None if row.changed == MISTYPED_YEAR else row.changed, None))
    statement = f'sql "DELETE FROM customers WHERE customer IN {MISTAKEN_CUSTOMERS}"'
    if life.model.moves == saved.moves:
        operator.run(statement)
    else:
        _run_mistake(
            life, operator, statement, saved, Mistake(True, moves=range(saved.move_count, life.model.move_count))
        )


def import_rows(life: Lifecycle, operator: Operator, variant: str) -> None:
    if variant == "replace" and life.model.declarations.has_identity:
        _replace_orders(life, operator)
        return
    saved = life.model.copy()
    version = MISTYPED_YEAR if variant == "2062" else life.producer.choose_version()
    lines = ["customer,changed,region"]
    for customer in MISTAKEN_CUSTOMERS:
        life.model.add_move(Move(customer, version, f"wrong-{saved.move_count}"))
        lines.append(f"{customer},{version.isoformat()},wrong-{saved.move_count}")
    path = life.site.folder / "wrong.csv"
    path.write_text("\n".join(lines) + "\n")
    _run_mistake(
        life,
        operator,
        f"import customers {path}",
        saved,
        Mistake(False, moves=range(saved.move_count, life.model.move_count)),
    )


def _replace_orders(life: Lifecycle, operator: Operator) -> None:
    """Move some orders to the day before. No check refuses them, and no overlapping erasure concerns them."""
    model = life.model
    saved = model.copy()
    orders = [one for one in saved.list_stored_orders() if one.customer != ERASED_CUSTOMER and one.cents < SMALL_CENTS]
    orders = [orders[0], *life.rng.sample(orders[1:-1], 1), orders[-1]] if len(orders) > 2 else orders
    times = {order.id: saved.find_time(order, {}) - timedelta(days=1) for order in orders}
    lines = [f"id,customer,placed,{model.declarations.cents_names[-1]}"]
    lines += [f"{order.id},{order.customer},{times[order.id].isoformat()},{order.cents}" for order in orders]
    path = life.site.folder / "corrected.csv"
    path.write_text("\n".join(lines) + "\n")
    model.corrected_ids |= set(times)
    _run_mistake(life, operator, f"import orders {path} --replace", saved, Mistake(False, corrections=times))


def erase(life: Lifecycle, operator: Operator, variant: str) -> None:
    """The operator puts the advised backup off for as long as Kafka can repeat the erasure."""
    if variant == "keep":
        path = life.site.folder / "erased.csv"
        path.write_text(f"customer\nnobody\n{ERASED_CUSTOMER}\n")
        operator.run(f"erase --key customer --ids {path} --keep-snapshots")
    else:
        operator.run(f"erase --key customer={ERASED_CUSTOMER}")
        life.ways_back.clear()
    for model in (life.model, *(way_back.saved for way_back in life.ways_back)):
        model.erase(ERASED_CUSTOMER)
    life.backup_needs_kafka = True


def backup(life: Lifecycle, operator: Operator, _: str) -> None:
    saved = life.model.copy()
    operator.run(f"storage backup {life.backup_folder}")
    saved.statuses |= {order.id: Status.POSSIBLE for order in life.model.orders[len(saved.orders) :]}
    life.backup = saved
    life.backup_count += 1
    life.backup_needs_kafka = False


def undo(life: Lifecycle, operator: Operator, variant: str) -> None:
    """Take the first or the last printed way back, which may be that of an undo. Without any, make a mistake first."""
    if not life.ways_back:
        edit_table(life, Operator(life.site, life.producer.send_traffic), "check")
        life.producer.send_round()
    way_back = life.ways_back[0 if variant == "first" else -1]
    saved = life.model.copy()
    consent = Consent.INCOMPLETE if saved.has_gap_since(way_back.saved) else Consent.LOSSES
    life.model.undo(way_back.saved, way_back.mistake)
    _run_undoable(life, operator, way_back.command, consent, saved)
    if (life.site.folder / SQL_FILE).read_text() != life.model.declarations.write_sql():
        raise LifecycleError(f"the former file is not back:\n{operator.output}")
    if life.backup_count > way_back.backup_count:  # it has the mistake, and lacks what the undo has brought back
        life.backup = None


def redrive(life: Lifecycle, operator: Operator, variant: str) -> None:
    """After an early redrive, the log has two refused records of each order when the check goes."""
    if life.model.declarations.cents_limit is not None:
        if variant == "early":
            Operator(life.site, life.producer.send_traffic).run("dead-letters redrive orders --unchecked")
        _apply(
            life, Operator(life.site, life.producer.send_traffic), replace(life.model.declarations, cents_limit=None)
        )
    operator.run("dead-letters redrive orders")
    life.model.mark(life.model.select(Status.DEAD_LETTER), Status.COUNTED)


def outage(life: Lifecycle, operator: Operator, variant: str) -> None:
    """The services are down for longer than Kafka's retention.

    A crash also leaves records that no checkpoint has. A repair is what the commands advise afterwards.
    """
    site = life.site
    site.wait_until_stored()
    if variant == "crash":
        orders = life.producer.send_small_orders(CUSTOMERS)
        require_equal_views(site, life.model)
        life.model.mark(orders, Status.POSSIBLE)
    site.stop_services()
    saved = life.model.copy()
    life.model.mark(life.producer.send_small_orders(CUSTOMERS), Status.GONE)
    site.delete_records()
    life.model.forget_log()
    life.producer.send_small_orders([BUSY_CUSTOMER])
    site.start_services()
    _run_undoable(life, operator, "apply", Consent.INCOMPLETE, saved)
    _require_announced_loss(operator)
    if variant == "repair":
        life.producer.send_small_orders(CUSTOMERS)
        _repair_gap(life, operator.output)


def _repair_gap(life: Lifecycle, advice: str) -> None:
    table = re.search(r"Table (\w+) lacks", advice)[1]
    command = re.search(r"published again, `fluvial ([^`]+)`", advice)[1].replace("NAME", table)
    _run_undoable(life, Operator(life.site, life.producer.send_traffic), command, Consent.LOSSES, life.model.copy())
    planner = Operator(life.site, life.producer.send_traffic)
    planner.run("plan")
    if not planner.output.startswith("No changes"):
        raise LifecycleError(f"the gap is not repaired:\n{planner.output}")


def lose(life: Lifecycle, operator: Operator, variant: str) -> None:
    """The restore gets the last backup, however old it is. Supervisors start the services before it."""
    site = life.site
    systems = set(variant.split("+"))
    if "storage" in systems and not _is_backup_usable(life, systems):
        backup(life, Operator(site, life.producer.send_traffic), "")
    if "kafka" in systems:
        discard_draft(site.folder)  # the applied declarations are lost too
        site.wait_until_stored()
    site.stop_services()
    unread_orders = life.producer.send_small_orders(CUSTOMERS[:2])
    site.empty(systems)
    consent = _lose_in_model(life, systems)
    if "kafka" in systems:
        life.model.mark(unread_orders, Status.GONE)
    if {"kafka", "registry"} <= systems:
        life.producer.restart()
    if systems & {"kafka", "storage"}:
        life.ways_back.clear()
    site.start_services()
    source = life.backup_folder if systems & {"kafka", "storage"} else ""
    _run_undoable(life, operator, f"storage restore {source}", consent, life.model.copy())
    if "kafka" in systems:
        _require_announced_loss(operator)
        backup(life, Operator(site, life.producer.send_traffic), "")  # the schedule goes on


def _is_backup_usable(life: Lifecycle, lost_systems: set[str]) -> bool:
    if life.backup is None:
        return False
    lacks_records = "kafka" in lost_systems or life.model.has_gap_since(life.backup)
    return not (lacks_records and life.backup_needs_kafka)


def _lose_in_model(life: Lifecycle, systems: set[str]) -> Consent:
    if {"kafka", "storage"} <= systems:
        life.model.lose_kafka_and_storage(life.backup)
        return Consent.LOSSES
    if "kafka" in systems:
        life.model.lose_kafka()
        return Consent.LOSSES
    if "storage" not in systems:
        return Consent.NOTHING
    life.model.lose_storage(life.backup)
    if life.model.has_gap_since(life.backup):
        return Consent.INCOMPLETE
    # The restore applies the later edits again, and says again what they remove.
    return Consent.NOTHING if life.backup.declarations == life.model.declarations else Consent.LOSSES


def _require_announced_loss(operator: Operator) -> None:
    if "  LOSES " not in operator.output:
        raise LifecycleError(f"records are lost, but no plan says so:\n{operator.output}")


def _apply(life: Lifecycle, operator: Operator, edited: Declarations, consent: Consent = Consent.NOTHING) -> None:
    saved = life.model.copy()
    life.model.declare(edited)
    _write_file(life)
    _run_undoable(life, operator, "apply --drop-removed", consent, saved)


def _write_file(life: Lifecycle) -> None:
    discard_draft(life.site.folder)
    (life.site.folder / SQL_FILE).write_text(life.model.declarations.write_sql())


def _resize(life: Lifecycle, operator: Operator, tasks: int) -> None:
    life.site.set_parallelism(tasks)
    operator.run("apply")
    if life.site.count_tasks() != tasks:
        raise LifecycleError(f"there are {life.site.count_tasks()} tasks instead of {tasks}")


def _run_undoable(life: Lifecycle, operator: Operator, command: str, consent: Consent, saved: Model) -> None:
    backup_count = life.backup_count
    operator.run(command, consent)
    if way_back := operator.find_way_back():
        life.ways_back.append(WayBack(way_back, saved, backup_count))


def _run_mistake(life: Lifecycle, operator: Operator, command: str, saved: Model, mistake: Mistake) -> None:
    backup_count = life.backup_count
    life.model.mistakes += (mistake,)
    operator.run(command)
    if (way_back := operator.find_way_back()) is None:
        raise LifecycleError(f"`fluvial {command}` names no way back:\n{operator.output}")
    life.ways_back.append(WayBack(way_back, saved, backup_count, mistake))


#: The first variant is the default.
VARIANTS: dict[Operation, tuple[str, ...]] = {
    edit_view: ("join", "totals", "drop_column", "drop"),
    edit_table: ("check", "column", "widen"),
    rename: ("table", "view", "table_reuse", "view_reuse"),
    draft: ("table", "view", "typo", "removal", "empty"),
    restart: ("worker+sink", "worker", "sink"),
    rebuild: ("views", "orders", "customers"),
    resize_up: ("",),
    resize_down: ("",),
    add_partitions: ("",),
    delete_events: ("",),
    delete_rows: ("",),
    import_rows: ("2062", "today", "replace"),
    erase: ("all", "keep"),
    backup: ("",),
    undo: ("last", "first"),
    redrive: ("late", "early"),
    outage: ("crash", "stop", "repair"),
    lose: ("storage", *(lost for lost in LOSSES if lost != "storage")),
}
OPERATIONS = {operation.__name__: operation for operation in VARIANTS}
