"""Benchmark of `fluvial api` while workers and sinks run: ``python tests/bench/api.py``, or ``make bench-api``.

It starts its own cluster, writes six hours of data of fifty sensors to Cassandra, and lets `fluvial run` process live events.
200 clients in two processes each have their own connection. First each client sends one request per second, which is the
maximum rate of the web page; then each sends its next request right after a response. Latencies are from sending the request
to the last byte; memory is that of the API's process.
"""

import argparse
import asyncio
import contextlib
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta
from multiprocessing import get_context
from pathlib import Path
from urllib.parse import urlencode

from fluvial.operations.cluster import ClusterSpec, LocalCluster
from fluvial.operations.cluster.state import PortPicker

FLUVIAL = str(Path(sys.executable).parent / "fluvial")
SENSORS, HOURS = 50, 6
LIVE_RATE = 2_000
METRIC = "temperature"
# Kinds of requests, and their shares of ten.
CHART, KEYS, ROWS, STREAM = "chart: 1 key, 1 h", "tiles: 10 keys, 1 h", "JSON: 1 key, 6 h", "CSV stream: 10 keys, 6 h"
MIX = (CHART,) * 6 + (KEYS,) * 2 + (ROWS, STREAM)


def main() -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--readers", type=int, default=200)
    parser.add_argument("--seconds", type=float, default=20.0)
    parser.add_argument("--json", type=Path, help="also write the figures there")
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        cluster = LocalCluster(folder / "cluster", ClusterSpec(ports="any"))
        stack.callback(cluster.wipe)
        cluster.start()
        url = f"http://127.0.0.1:{PortPicker().pick()}"
        environment = {k: v for k, v in os.environ.items() if not k.startswith("FLUVIAL_")}
        environment |= {"FLUVIAL_CLUSTER_DIR": str(folder / "cluster"), "FLUVIAL_API__URL": url}
        end = datetime.now(UTC).replace(minute=0, second=0, microsecond=0)
        start = end - timedelta(hours=HOURS)
        run = [FLUVIAL, "simulate", "sensors", "--start", rfc(start), "--duration", str(3600 * HOURS)]
        for command in ([FLUVIAL, "init"], [*run, "--keys", str(SENSORS)], [FLUVIAL, "run", "--until-caught-up"]):
            with (folder / "log").open("wb") as log:
                subprocess.run(command, env=environment, cwd=folder, check=True, stdout=log, stderr=log)
        live = [FLUVIAL, "simulate", "sensors", "--rate", str(LIVE_RATE), "--keys", str(SENSORS), "--seed", "2"]
        for command in ([FLUVIAL, "run"], live):
            stack.enter_context(running(command, environment, folder))
        api = stack.enter_context(running([FLUVIAL, "api", "--auth", "none"], environment, folder))
        asyncio.run(wait_until_ready(url))
        found = {"idle_mb": memory_mb(api.pid, "VmRSS")}
        for name, pause in (("paced", 1.0), ("closed", 0.0)):
            found |= {name: measured(url, (start, end), options.readers, options.seconds, pause)}
            found[name]["peak_mb"] = memory_mb(api.pid, "VmHWM")
        report(found, options.readers)
        if options.json:
            options.json.write_text(json.dumps(found, indent=1))
    return 0 if not any(found[n]["refused"] or found[n]["failed"] for n in ("paced", "closed")) else 1


def measured(
    url: str, span: tuple[datetime, datetime], readers: int, seconds: float, pause: float
) -> dict[str, object]:
    """Run clients in two processes, and return the results."""
    with get_context("spawn").Pool(2) as pool:
        shares = [(url, span, readers // 2 + (i < readers % 2), seconds, pause, i) for i in range(2)]
        results = pool.starmap(read_many, shares)
    timed = [one for found in results for one in found]
    by_kind: dict[str, list[float]] = {}
    for kind, status, took in timed:
        if status == 200:
            by_kind.setdefault(kind, []).append(took)
    everything = sorted(t for times in by_kind.values() for t in times)
    return {
        "requests": len(timed),
        "per_second": round(len(timed) / seconds, 1),
        "refused": sum(status in (429, 503) for _, status, _ in timed),
        "failed": sum(status not in (200, 429, 503) for _, status, _ in timed),
        "p50_ms": ms(everything, 0.5),
        "p99_ms": ms(everything, 0.99),
        "kinds": {
            k: {"n": len(t), "p50_ms": ms(sorted(t), 0.5), "p99_ms": ms(sorted(t), 0.99)} for k, t in by_kind.items()
        },
    }


def read_many(
    url: str, span: tuple[datetime, datetime], readers: int, seconds: float, pause: float, seed: int
) -> list[tuple[str, int, float]]:
    """Run clients in this process; return kind, status and duration in seconds of each request."""

    async def run_all() -> list[tuple[str, int, float]]:
        until = time.monotonic() + seconds
        async with asyncio.TaskGroup() as group:
            tasks = [
                group.create_task(read(url, span, until, pause, random.Random(1000 * seed + i))) for i in range(readers)
            ]
        return [one for task in tasks for one in task.result()]

    return asyncio.run(run_all())


async def read(
    url: str, span: tuple[datetime, datetime], until: float, pause: float, rng: random.Random
) -> list[tuple[str, int, float]]:
    """Send requests on one connection until the time is over; ``pause`` is the interval between two requests."""
    host, port = url.removeprefix("http://").split(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    found = []
    await asyncio.sleep(rng.random() * pause)
    while time.monotonic() < until:
        kind = rng.choice(MIX)
        began = time.monotonic()
        writer.write(f"GET {random_path(kind, span, rng)} HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())
        status = await read_response(reader)
        took = time.monotonic() - began
        found.append((kind, status, took))
        await asyncio.sleep(max(0.0, pause - took))
    writer.close()
    return found


def random_path(kind: str, span: tuple[datetime, datetime], rng: random.Random) -> str:
    """Return the path of a random request."""
    begin, end = span
    n = 10 if kind in (KEYS, STREAM) else 1
    if kind in (CHART, KEYS):
        begin += timedelta(minutes=rng.randrange(60 * (HOURS - 1)))
        end = begin + timedelta(hours=1)
    keys = [("key", f"sensor-{i:04},{METRIC}") for i in rng.sample(range(SENSORS), n)]
    form = {CHART: "columns", KEYS: "columns", ROWS: "json", STREAM: "csv"}[kind]
    columns = [("columns", "mean,min,max,p95,final")] if form == "columns" else []
    parameters = [("table", "sensor_minute"), *keys, ("from", rfc(begin)), ("to", rfc(end)), *columns, ("format", form)]
    return f"/v1/query?{urlencode(parameters)}"


async def read_response(reader: asyncio.StreamReader) -> int:
    """Read a complete response and return its status."""
    head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
    if "transfer-encoding: chunked" in head:
        while size := int(await reader.readline(), 16):
            await reader.readexactly(size + 2)
        await reader.readexactly(2)
    else:
        await reader.readexactly(int(head.split("content-length:")[1].split("\r\n")[0]))
    return int(head.split()[1])


async def wait_until_ready(url: str) -> None:
    """Wait until the API is ready."""
    async with asyncio.timeout(60):
        while True:
            with contextlib.suppress(OSError, asyncio.IncompleteReadError):
                host, port = url.removeprefix("http://").split(":")
                reader, writer = await asyncio.open_connection(host, int(port))
                writer.write(b"GET /readyz HTTP/1.1\r\nHost: localhost\r\n\r\n")
                status = await read_response(reader)
                writer.close()
                if status == 200:
                    return
            await asyncio.sleep(0.1)


@contextlib.contextmanager
def running(command: Sequence[str], environment: dict[str, str], folder: Path) -> Iterator["subprocess.Popen[bytes]"]:
    """Run a command during a ``with`` block."""
    process = subprocess.Popen(
        command, env=environment, cwd=folder, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    )
    try:
        yield process
        assert process.poll() is None, f"{command[1]} exited"
    finally:
        process.send_signal(signal.SIGTERM)
        process.wait(60)


def memory_mb(pid: int, field: str) -> int:
    """Return the memory of a process: VmRSS (current) or VmHWM (peak)."""
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith(field):
            return int(line.split()[1]) // 1024
    raise AssertionError(field)


def ms(times: Sequence[float], share: float) -> float:
    """Return a quantile of sorted seconds, in milliseconds."""
    return round(1000 * times[min(len(times) - 1, int(share * len(times)))], 1) if times else 0.0


def rfc(moment: datetime) -> str:
    """Format a time for requests."""
    return moment.isoformat().replace("+00:00", "Z")


def report(found: dict[str, object], readers: int) -> None:
    """Print the figures."""
    print(f"{readers} clients, {os.cpu_count()} cores; memory of the idle API: {found['idle_mb']} MB")
    for name, description in (
        ("paced", "one request per second and client"),
        ("closed", "next request after each response"),
    ):
        f = found[name]
        print(
            f"{description}: {f['per_second']} requests/s, p50 {f['p50_ms']} ms, p99 {f['p99_ms']} ms, peak {f['peak_mb']} MB,",
            end=" ",
        )
        print(f"{f['refused']} rejected, {f['failed']} failed")
        for kind, k in sorted(f["kinds"].items()):
            print(f"  {kind:<26} {k['n']:>6}  p50 {k['p50_ms']:>8} ms  p99 {k['p99_ms']:>8} ms")


if __name__ == "__main__":
    sys.exit(main())
