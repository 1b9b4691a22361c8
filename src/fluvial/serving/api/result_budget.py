"""One memory budget for the results of all SQL statements, from their first row until the client has taken the last.

Each result has a `Reservation` that grows with it. A statement is refused if its result does not fit.
"""

import threading

import pyarrow as pa

from fluvial.serving.api.problems import ApiError

# A result of this size fits into the buffer of its socket, so it is never refused.
SMALL_BYTES = 64 << 10
# Results are encoded in parts of about this size, because the budget does not count the encoded copy.
PART_BYTES = 256 << 10


class ResultBudget:
    """The results of one API key may take ``share_bytes``, and those of all keys twice as much. Thread-safe."""

    def __init__(self, share_bytes: int) -> None:
        self._share_bytes = share_bytes
        self._sizes: dict[Reservation, int] = {}
        self._lock = threading.Lock()

    def open(self, key: str | None) -> "Reservation":
        """Return an empty reservation for a result. ``key`` is the name of the API key, or None in an API without keys."""
        reservation = Reservation(self, key)
        with self._lock:
            self._sizes[reservation] = 0
        return reservation

    def resize(self, reservation: "Reservation", size: int) -> None:
        """Change the bytes of a reservation.

        Raises:
            ApiError: other results leave too little. Waiting for them would occupy the slot of a statement.
        """
        with self._lock:
            # The thread of a cancelled statement can still deliver a batch.
            if size <= SMALL_BYTES or reservation not in self._sizes:
                return
            self._sizes[reservation] = 0
            of_all = sum(self._sizes.values())
            of_key = sum(held for other, held in self._sizes.items() if other.key and other.key == reservation.key)
            # A result is never refused if it is the only one. The memory limit of its statement bounds it.
            if of_key and of_key + size > self._share_bytes:
                raise _refusal("the API key", self._share_bytes)
            if of_all and of_all + size > 2 * self._share_bytes:
                raise _refusal("all clients", 2 * self._share_bytes)
            self._sizes[reservation] = size

    def release(self, reservation: "Reservation") -> None:
        """End a reservation."""
        with self._lock:
            self._sizes.pop(reservation, None)


class Reservation:
    """The part of a budget that one result has, until the end of a ``with`` block."""

    def __init__(self, budget: ResultBudget, key: str | None) -> None:
        self._budget = budget
        self.key = key

    def __enter__(self) -> "Reservation":
        return self

    def __exit__(self, *_: object) -> None:
        self._budget.release(self)

    def resize(self, size: int) -> None:
        """Set the size of the result in bytes. Raise an `ApiError` if other results leave too little of the budget."""
        self._budget.resize(self, size)


def split_result(rows: pa.Table) -> list[pa.RecordBatch]:
    """Return the rows in parts of about `PART_BYTES`, without copying them."""
    return list(rows.to_batches(max(1, PART_BYTES * len(rows) // max(1, rows.nbytes))))


def _refusal(owner: str, limit: int) -> ApiError:
    return ApiError(
        "busy",
        f"the unsent results of {owner} would exceed {limit >> 20:,} MB",
        hint="retry when other results have been read, select fewer rows, or raise sql.memory_mb",
        retry_after_seconds=5,
    )
