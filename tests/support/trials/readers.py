"""The rows of a view as its other readers see them, if they follow the documentation."""

import json
from datetime import datetime
from pathlib import Path
from typing import Any

import duckdb

from fluvial.base.transport.registry import Registry
from fluvial.serving.api.live import LiveHub
from fluvial.serving.api.live_topics import ResultTopics
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.planned import PlannedView


def archived_rows(archive: Path, view: PlannedView) -> list[dict[str, Any]]:
    """Return the valid rows among archived results."""
    statement = f"""
        SELECT * FROM read_parquet('{archive}/topic={view.result_topic}/**/*.parquet')
        QUALIFY fluvial_deleted IS NOT true AND 1 = row_number() OVER (
            PARTITION BY {", ".join(view.key)}, {view.time}, source_partition, fluvial_id
            ORDER BY generation DESC, source_offset DESC
        )"""
    with duckdb.connect(config={"threads": 1}) as connection:
        return connection.sql(statement).to_arrow_table().to_pylist()


async def streamed_rows(settings: Settings, catalog: Catalog, view: PlannedView) -> list[dict[str, Any]]:
    """Return the rows that a client keeps after it has followed a table's live stream from its start."""
    newest: dict[str, tuple[tuple[int, int, bool], dict[str, Any]]] = {}
    with Registry(settings.registry) as registry:
        source = ResultTopics(settings.kafka, catalog, registry)
        hub = LiveHub(source, max_subscribers=1, queue_rows=10_000, heartbeat_seconds=10.0)
        async with hub.subscribe(view.name, (), {}) as events:
            async for event in events:
                if event.kind == "ping" and event.id:  # it follows the rows that were missed
                    break
                if event.kind in ("row", "delete"):
                    row = json.loads(event.data)
                    row |= {
                        name: datetime.fromisoformat(row[name]) for name in row.keys() & {"window_start", "window_end"}
                    }
                    key = row["fluvial_row"]
                    version = row["fluvial_generation"], row["fluvial_offset"], event.kind == "delete"
                    if key not in newest or version > newest[key][0]:
                        newest[key] = version, row
    return [row for (_, _, is_deleted), row in newest.values() if not is_deleted]
