"""The rows of a table as its other readers see them, if they follow the documentation."""

import json
from datetime import datetime
from pathlib import Path
from typing import Any

import duckdb

from fluvial.base.transport.registry import Registry
from fluvial.pipelines.declare.pipelines import Pipeline
from fluvial.serving.api.live import LiveHub
from fluvial.serving.api.live_topics import ResultTopics
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog


def archived_rows(archive: Path, pipeline: Pipeline) -> list[dict[str, Any]]:
    """Return the valid rows among archived results."""
    statement = f"""
        SELECT * FROM read_parquet('{archive}/topic={pipeline.result_topic}/**/*.parquet')
        QUALIFY final AND 1 = row_number() OVER (
            PARTITION BY {", ".join(pipeline.key)}, window_start ORDER BY generation DESC, source_offset DESC, final NULLS FIRST
        )"""
    with duckdb.connect(config={"threads": 1}) as connection:
        return connection.sql(statement).to_arrow_table().to_pylist()


async def streamed_rows(settings: Settings, catalog: Catalog, pipeline: Pipeline) -> list[dict[str, Any]]:
    """Return the rows that a client keeps after it has followed a table's live stream from its start."""
    newest: dict[tuple[Any, ...], tuple[tuple[int, int, bool], dict[str, Any]]] = {}
    with Registry(settings.registry) as registry:
        source = ResultTopics(settings.kafka, catalog, registry)
        hub = LiveHub(source, max_subscribers=1, queue_rows=10_000, heartbeat_seconds=10.0)
        async with hub.subscribe(pipeline.name, (), {}) as events:
            async for event in events:
                if event.kind == "ping" and event.id:  # it follows the rows that were missed
                    break
                if event.kind in ("row", "delete"):
                    row = json.loads(event.data)
                    row |= {name: datetime.fromisoformat(row[name]) for name in ("window_start", "window_end")}
                    key = tuple(row[name] for name in (*pipeline.key, "window_start"))
                    version = row["generation"], row["source_offset"], event.kind == "delete"
                    if key not in newest or version > newest[key][0]:
                        newest[key] = version, row
    return [row for (_, _, is_deleted), row in newest.values() if not is_deleted]
