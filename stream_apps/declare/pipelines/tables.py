"""`Table`: the options with which a pipeline chooses the primary key and the retention of its Cassandra table."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

from fluvial.base.formats.parsing.arguments import CheckedArguments, invalid_argument, require_type
from fluvial.stream_apps.declare.topics import Names, field_names

Bucket = Literal["day", "month"]


@dataclass(frozen=True, slots=True)
class Table(metaclass=CheckedArguments):
    """The name of a pipeline, and the options ``key``, ``bucket``, ``order`` and ``retention`` of its view.

    Attributes:
        name: the name of the view and its Cassandra table.
        partition_key: the key fields in the partition key, before the bucket.
        bucket: the UTC day or month that contains ``window_start``. The table of `Latest` has none.
        clustering: the other key fields. They order the rows after ``window_start``, which is descending.
        retention_days: counts from the window's end, or from the start of a session; 0 keeps rows indefinitely.
    """

    name: str
    partition_key: tuple[str, ...]
    bucket: Bucket | None = "day"
    clustering: tuple[str, ...] = ()
    retention_days: int = 0

    if TYPE_CHECKING:

        def __init__(
            self,
            name: str,
            partition_key: Names,
            bucket: Bucket | None = "day",
            clustering: Names = (),
            retention_days: int = 0,
        ) -> None: ...

    def __post_init__(self) -> None:
        """Check the declaration.

        Raises:
            PipelineError: it is invalid.
        """
        require_type(self, ("name",), str, 'give a name such as "site_hour"')
        for field in ("partition_key", "clustering"):
            object.__setattr__(self, field, field_names(getattr(self, field), f"table {self.name}: {field}"))
        if self.bucket not in ("day", "month", None):
            raise invalid_argument(self, "bucket", 'use "day" or "month"')
        if not isinstance(self.retention_days, int) or self.retention_days < 0:
            raise invalid_argument(self, "retention_days", "use a whole number of days, or 0 to keep rows")
