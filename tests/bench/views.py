"""Views from Kafka into Cassandra: backfills, a takeover and live latency. DuckDB checks all rows. See also `view_stages`."""

import asyncio
import json
import sys
import time
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import processes
import pyarrow as pa
from bench import Bench, Result
from deployments import Deployment, compile_kernels, new_deployment
from live_traffic import percentile
from releases import ENVIRONMENT
from view_workloads import START_MS, WORKLOADS, Log, require_equal, sum_hashes

from fluvial.base.cassandra import connected
from fluvial.base.transport.publisher import Publisher
from fluvial.base.transport.registry import Registry
from fluvial.library.events import encode_table_rows
from fluvial.stream_apps.plan.loading import load_catalog
from fluvial.stream_apps.plan.views.default_layout import derive_layout

LIVE_SECONDS = 15
# No divisor of a second, so that the records are not in step with the timers of the services.
PUBLISH_MS = 230
POLL_SECONDS = 0.05
PATIENCE_SECONDS = 300


class _View:
    """A deployment with the view of a log."""

    def __init__(self, deployment: Deployment, log: Log, session: Any) -> None:
        settings = deployment.settings
        catalog = load_catalog(settings)
        self.deployment = deployment
        self.log = log
        self.records = 0
        self._session = session
        self._layout = derive_layout(catalog.views[0])
        self._topic = catalog.tables[log.workload.table].topic
        self._schema = catalog.schema_of(self._topic)
        with Registry(settings.registry) as registry:
            self._schema_id = registry.schema_id(f"{self._topic}-value", self._schema)

    async def publish(self, publisher: Publisher, count: int) -> dict[str, Any]:
        """Publish the next records of the log, and return the last one."""
        for rows in self.log.read(self.records, self.records + count):
            records = encode_table_rows(rows, self._schema, self._schema_id)
            await publisher.publish(self._topic, records.keys, records.values)
        self.records += count
        return rows[-1:].to_pylist()[0]

    def fill(self, count: int) -> None:
        """Publish the next records of the log, and wait until Kafka has them."""

        async def publish() -> None:
            async with Publisher(self.deployment.settings.kafka) as publisher:
                await self.publish(publisher, count)

        asyncio.run(publish())

    def catch_up(self, count: int) -> processes.Usage:
        """Publish records, and process them in a new process, which has no disk cache."""
        self.fill(count)
        return self.deployment.run("run", "--until-caught-up")

    def shows(self, record: dict[str, Any]) -> bool:
        """Return whether the column ``newest`` of a record's row has reached it."""
        layout = self._layout
        values = record | {layout.bucket_column: datetime.fromtimestamp(START_MS / 1000, UTC).date()}
        condition = " AND ".join(f"{name} = %s" for name in layout.partition_key)
        row = self._session.execute(
            f"SELECT newest FROM measured WHERE {condition} LIMIT 1", [values[name] for name in layout.partition_key]
        ).one()
        if row is None:
            return False
        return (
            row[0] >= record["revision"] if layout.time is None else row[0].replace(tzinfo=UTC) >= record["event_time"]
        )

    def check(self) -> str:
        """Raise `WrongRowsError` unless the table equals SQL; return a note for the result."""
        expected = self.log.compute_view(0, self.records)
        names = expected.schema.names
        rows = self._session.execute(f"SELECT {', '.join(names)} FROM measured")
        stored = pa.Table.from_pylist([dict(zip(names, row, strict=True)) for row in rows], expected.schema)
        require_equal(sum_hashes(stored, names), expected)
        return f"all {len(expected):,} rows equal SQL"


@contextmanager
def _deploy(bench: Bench, log: Log) -> Iterator[_View]:
    path = bench.log("views").with_suffix(".sql")
    path.write_text(log.workload.declarations)
    # The registry keeps the schemas of deleted topics.
    name = f"views-{zlib.crc32(path.read_bytes()):x}"
    with new_deployment(bench, name, worker={"declarations": str(path), "shipped": False}) as deployment:
        compile_kernels(bench, deployment, "views")
        cassandra = deployment.settings.cassandra
        with connected(cassandra, "read", keyspace=cassandra.keyspace) as session:
            yield _View(deployment, log, session)


def _as_result(usage: processes.Usage, records: int, note: str) -> Result:
    """The time counts from the first fetch until the rows are in Cassandra, the state is in Kafka, and the process has ended."""
    seconds = usage.seconds - usage.start_seconds
    return Result("", records, seconds, usage.cpu_seconds, usage.peak_mb, note, figures=usage.figures(records))


def measure_backfill(bench: Bench) -> Result:
    """The exact median and distinct count of each meter and minute."""
    events = bench.sizes.view_records
    with _deploy(bench, Log(WORKLOADS["median"], events)) as view:
        return _as_result(view.catch_up(events), events, f"target: 300,000 /s; {view.check()}")


def measure_compiled(bench: Bench) -> Result:
    """The count, sum, mean and extremes of each meter and minute."""
    events = bench.sizes.view_records
    with _deploy(bench, Log(WORKLOADS["compiled"], events)) as view:
        return _as_result(view.catch_up(events), events, view.check())


def measure_changes(bench: Bench) -> Result:
    """Random updates and deletions in a large table, by a worker that has taken all partitions over."""
    rows = bench.sizes.view_records
    changes = rows // 5
    with _deploy(bench, Log(WORKLOADS["changing"], rows)) as view:
        loading = view.catch_up(rows)
        changing = view.catch_up(changes)
        result = _as_result(changing, changes, f"target: 50,000 /s; {view.check()}")
    figures = {
        f"seconds to start and take over {rows:,} rows": changing.start_seconds,
        "seconds to start without any": loading.start_seconds,
        "new rows/s before": rows / (loading.seconds - loading.start_seconds),
        "peak MB before": loading.peak_mb,
    }
    return replace(result, figures={**result.figures, **figures})


def measure_live(name: str, rate: int, history_seconds: int, bench: Bench) -> Result:
    """The time from publishing a record until its row has changed in Cassandra. There are as many keys as records per second."""
    with _deploy(bench, Log(WORKLOADS[name], rate * history_seconds, keys=rate)) as view:
        with view.deployment.start("run") as service:
            seconds, cpu_seconds = asyncio.run(_probe(view, service))
            peak_mb = service.peak_mb()
        view.catch_up(1)
        note = f"median {percentile(seconds, 50):.2f} s, at most {max(seconds):.2f} s; {view.check()}"
    return Result(name, rate * LIVE_SECONDS, LIVE_SECONDS, cpu_seconds, peak_mb, note)


async def _probe(view: _View, service: processes.Service) -> tuple[list[float], float]:
    """Return the latencies, and the CPU seconds of the services meanwhile."""

    async def wait_for(record: dict[str, Any], since: float) -> float:
        while not await asyncio.to_thread(view.shows, record):
            service.require_running()
            if time.monotonic() > since + PATIENCE_SECONDS:
                raise processes.MeasuredFailedError(
                    f"no row has {record} after {PATIENCE_SECONDS} s; see {service.log}"
                )
            await asyncio.sleep(max(POLL_SECONDS, (time.monotonic() - since) / 25))
        return time.monotonic() - since

    async with Publisher(view.deployment.settings.kafka) as publisher:
        await wait_for(await view.publish(publisher, view.log.history), time.monotonic())
        started = time.monotonic()
        cpu_before = service.cpu_seconds()
        probes = []
        for due_ms in range(0, 1000 * LIVE_SECONDS, PUBLISH_MS):
            due = started + due_ms / 1000
            await asyncio.sleep(due - time.monotonic())
            record = await view.publish(publisher, view.log.keys * PUBLISH_MS // 1000)
            probes.append(asyncio.create_task(wait_for(record, due)))
        cpu_seconds = service.cpu_seconds() - cpu_before
        return await asyncio.gather(*probes), cpu_seconds


def measure_in_stages(kind: str, name: str, share: float, bench: Bench) -> Result:
    """Run `view_stages` in a process of its own, with a multiple of the usual number of records."""
    program = str(Path(__file__).with_name("view_stages.py"))
    command = [sys.executable, program, kind, name, str(int(share * bench.sizes.view_records))]
    return Result(**json.loads(processes.call(command, bench.log(f"view-{kind}-{name}"), ENVIRONMENT)))
