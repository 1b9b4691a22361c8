"""What the declarations say about each table, for clients that show any table: windows, aggregates and rollups."""

from typing import Literal

from pydantic import BaseModel, Field

Role = Literal["count", "amount", "mean", "least", "greatest", "value", "ranking", "other"]
WindowKind = Literal["tiling", "overlapping", "session", "latest", "event"]


class DeclaredColumn(BaseModel):
    """The column of an aggregate."""

    name: str
    role: Role = Field(description="count and amount belong to a whole window; mean to value have the unit of `field`")
    field: str | None = Field(description="the field that it reads; null in a count of events")
    is_filtered: bool = False
    values: str | None = Field(None, description="of a ranking: the column with the values of its items")
    items_table: str | None = Field(None, description="of a ranking: a table whose key also has `field`")


class DeclaredTable(BaseModel):
    """A table whose pipeline runs."""

    name: str
    window: WindowKind
    window_text: str
    step_ms: int | None = Field(None, description="the least distance between the starts of windows")
    zone: str | None = Field(None, description="the time zone of calendar windows")
    retention_ms: int | None = None
    fields: list[str] = Field([], description="all key fields, in the order of the keys of alerts")
    parts: list[str] = Field([], description="key fields that are not in the table's `key`, but divide its rows")
    columns: list[DeclaredColumn]
    rollups: list[str] = Field([], description="tables with the same series in other windows and itself, finest first")
    latest: str | None = Field(None, description="the table with the latest event of each of its series")
    has_devices: bool = Field(False, description="whether each series belongs to one record key of its events")


RAW_READINGS = DeclaredTable(
    name="sensor_readings",
    window="event",
    window_text="raw readings",
    columns=[DeclaredColumn(name="value", role="value", field="value")],
)
