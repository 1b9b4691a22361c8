"""Reads and writes at ONE, LOCAL_QUORUM and ALL while some of three Cassandra nodes fail."""

import contextlib
import random
import time
from collections.abc import Iterator, Mapping, Sequence

import pytest

from fluvial.operations.cluster import LocalCluster
from fluvial.operations.cluster.servers.cassandra import NODE_HOSTS
from support.trials.report import SEED, Outcome
from support.trials.requests import KEYS, RequestLoop, during, prepare_rows, request_loops
from support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.faults, pytest.mark.timeout(1500)]

STALL_SECONDS = 3.0
# For a node that is not yet known to be down, a write only becomes a hint after the timeout of 5 s.
HINT_DELAY_SECONDS = 8.0
OLD, NEW = range(KEYS // 2), range(KEYS // 2, KEYS)


def test_nodes_fail_and_return_one_by_one(three_nodes: LocalCluster) -> None:
    """Pause a node, kill all nodes one after the other, then restart them."""
    cluster = three_nodes
    rng = random.Random(SEED)
    a, b, c = rng.sample((1, 2, 3), 3)
    rows = prepare_rows(cluster.settings.cassandra)
    times: dict[str, tuple[float, float]] = {}
    with request_loops(rows) as loops:
        time.sleep(3)
        with timed(times, "all nodes up"):
            time.sleep(rng.uniform(4, 6))
        cluster.pause(f"cassandra-{a}")
        with timed(times, "one node paused"):
            time.sleep(20)
        cluster.resume(f"cassandra-{a}")
        time.sleep(12)  # the driver reconnects within 10 s
        stages = {stage: during(loops, *span) for stage, span in times.items()}
        _write(14, "SIGSTOP a node for 20 s", [f"pause cassandra-{a}"], loops, stages)
        with timed(times, "one node killed"):
            cluster.kill(f"cassandra-{a}")
            time.sleep(rng.uniform(12, 15))
        # The coordinator keeps the hints, so it must not be the node that is killed next.
        changed = rows.write("LOCAL_QUORUM", OLD, 1, [NODE_HOSTS[c - 1]])
        observed = during(loops, *times["one node killed"])
        stalled = float(str(observed["write at LOCAL_QUORUM"]["longest_gap"]))
        stalls = [f"I6: writes at LOCAL_QUORUM stalled for {stalled} s"] if stalled > STALL_SECONDS else []
        _write(12, "SIGKILL 1 of 3 nodes", [f"kill cassandra-{a}"], loops, observed, stalls)
        with timed(times, "two nodes killed"):
            cluster.kill(f"cassandra-{b}")
            time.sleep(rng.uniform(12, 15))
        alone, written = rows.write("ONE", NEW, 1, [NODE_HOSTS[c - 1]]), time.time()
        begin, end = times["two nodes killed"]
        late = sum(x.journal.acknowledged_between(begin + 2, end) for x in loops if x.level != "ONE")
        without_quorum = [f"I2: {late} requests above ONE were answered by one node of three"] if late else []
        observed = during(loops, begin, end)
        _write(13, "SIGKILL 2 of 3 nodes", [f"kill cassandra-{b}"], loops, observed, without_quorum)
        # A killed node loses the hints of its last seconds. Only these bring the rows to the other nodes.
        hints = cluster.directory / f"cassandra-{c}" / "data" / "hints"
        hinted = written + HINT_DELAY_SECONDS
        until(lambda: any(f.stat().st_mtime > hinted for f in hints.iterdir()), 60, "the last node has saved its hints")
        cluster.kill(f"cassandra-{c}")

    cluster.start_server(f"cassandra-{b}")
    gone = rows.older_at(NODE_HOSTS[b - 1], "ONE", NEW, 1)
    cluster.start_server(f"cassandra-{a}")
    some, others = OLD[: len(OLD) // 2], OLD[len(OLD) // 2 :]  # separate keys, as a read at quorum repairs rows
    stale = rows.older_at(NODE_HOSTS[a - 1], "ONE", some, 1)
    at_quorum = rows.older_at(NODE_HOSTS[a - 1], "LOCAL_QUORUM", others, 1)
    cluster.start_server(f"cassandra-{c}")
    back = time.monotonic()
    until(lambda: rows.older_at(NODE_HOSTS[a - 1], "ONE", range(KEYS), 1) == 0, 300, "the node is consistent")
    healed = time.monotonic() - back
    missing = {loop.level: loop.missing() for loop in loops if loop.purpose == "write"}
    losses = [f"I2: {n} acknowledged rows of {level} are missing" for level, n in missing.items() if n]
    losses += [f"I2: {at_quorum} stale rows at quorum"] if at_quorum else []
    returned = {
        "written at LOCAL_QUORUM while one node was down": changed, "stale at ONE, of 250": stale,
        "stale at LOCAL_QUORUM, of 250": at_quorum, "acknowledged at ONE by the last node": alone,
        "of these missing while it was down": gone, "consistent after": round(healed, 1), "missing afterwards": missing,
    }  # fmt: skip
    _write(13, "three nodes come back", [f"kill cassandra-{c}"], loops, returned, losses)
    assert not stalls + without_quorum + losses


@contextlib.contextmanager
def timed(times: dict[str, tuple[float, float]], stage: str) -> Iterator[None]:
    """Store the start and end time of a stage."""
    begin = time.monotonic()
    yield
    times[stage] = begin, time.monotonic()


def _write(
    row: int,
    title: str,
    faults: list[str],
    loops: list[RequestLoop],
    observed: Mapping[str, object],
    violations: Sequence[str] = (),
) -> None:
    events = sum(len(a.journal.acknowledged) for a in loops if a.purpose == "write")
    Outcome(row, title, events=events, faults=faults, violations=list(violations), seen=dict(observed)).record()
