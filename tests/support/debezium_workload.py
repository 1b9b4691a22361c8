"""Records what a real Debezium makes of a random workload in PostgreSQL. Both run on loopback."""

import json
import os
import random
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

PROGRAMS = Path(__file__).parents[1] / "data" / "debezium"
CLIENTS = 4
KEYS = 12
TABLES = """
CREATE TABLE tickets (id bigint PRIMARY KEY, status text NOT NULL, price numeric(12, 2), opened timestamp,
    valid_to timestamptz, due date, body text NOT NULL, scan bytea, readers int[], obsolete int);
ALTER TABLE tickets ALTER body SET STORAGE EXTERNAL, ALTER scan SET STORAGE EXTERNAL, ALTER readers SET STORAGE EXTERNAL;
CREATE TABLE trips (id bigint, month int, km int, PRIMARY KEY (id, month)) PARTITION BY LIST (month);
CREATE TABLE trips_1 PARTITION OF trips FOR VALUES IN (1);
CREATE TABLE trips_2 PARTITION OF trips FOR VALUES IN (2);
CREATE SEQUENCE trip_ids;
CREATE TABLE phases (name text PRIMARY KEY);
"""
SCHEMA_CHANGES = """
ALTER TABLE tickets RENAME price TO amount;
ALTER TABLE tickets ADD priority int DEFAULT 3, DROP obsolete;
TRUNCATE trips_1;
"""
CONNECTOR = """
name=trial
connector.class=io.debezium.connector.postgresql.PostgresConnector
offset.storage=org.apache.kafka.connect.storage.MemoryOffsetBackingStore
database.hostname=127.0.0.1
database.user=postgres
database.dbname=postgres
topic.prefix=db
plugin.name=pgoutput
skipped.operations=none
transforms=route
transforms.route.type=io.debezium.transforms.ByLogicalTableRouter
transforms.route.topic.regex=(.*trips)_.*
transforms.route.topic.replacement=$1
"""


@contextmanager
def running_postgresql() -> Iterator[int]:
    """Yield the port of an empty server. Without synchronous commits, many transactions share a millisecond."""
    programs = Path(subprocess.check_output(["pg_config", "--bindir"], text=True).strip())
    user = "postgres" if os.geteuid() == 0 else None  # the server refuses to run as root
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    with tempfile.TemporaryDirectory() as folder:

        def run(program: str, *arguments: str) -> None:
            command = [programs / program, "-D", folder, *arguments]
            subprocess.run(command, user=user, cwd=folder, check=True, stdout=subprocess.DEVNULL)

        if user:
            shutil.chown(folder, user)
        run("initdb", "--auth=trust", "--username=postgres", "--no-sync")
        settings = "-c wal_level=logical -c synchronous_commit=off -c deadlock_timeout=20ms -c timezone=UTC"
        run("pg_ctl", "start", "-l", "log", "-o", f"-h 127.0.0.1 -p {port} -k {folder} {settings}")
        try:
            yield port
        finally:
            run("pg_ctl", "stop", "-m", "immediate")


class Workload:
    """Changes the tables, and notes their rows after each phase."""

    def __init__(self, port: int, folder: Path, seed: int, transactions: int) -> None:
        """Each client runs so many ``transactions`` in each round."""
        self._port = port
        self._folder = folder
        self._output = folder / "records.ndjson"
        self._rng = random.Random(seed)
        self._transactions = transactions
        self._price = "price"
        self._phases: list[dict] = []

    def record(self) -> dict:
        """Return the records, and the phases with the number of records up to their ends."""
        fetch = ["mvn", "-q", "-B", "-f", PROGRAMS / "pom.xml", "dependency:copy-dependencies"]
        subprocess.run([*fetch, f"-DoutputDirectory={self._folder / 'lib'}"], check=True)
        self._output.touch()
        self._execute(TABLES)
        self._run_clients()
        with self._capturing("first", "initial") as connector:
            self._wait_for_stream(connector, "first")
            self._end_phase(connector, "snapshot")
            self._execute("SELECT pg_create_logical_replication_slot('behind', 'pgoutput')")
            self._run_clients()
            self._end_phase(connector, "concurrent transactions")
            self._execute(SCHEMA_CHANGES)
            self._price = "amount"
            self._run_clients()
            self._end_phase(connector, "schema changes")
        self._execute("UPDATE tickets SET status = 'missed' WHERE id % 2 = 0")
        with self._capturing("second", "initial") as connector:
            self._wait_for_stream(connector, "second")
            self._end_phase(connector, "second snapshot")
        with self._capturing("behind", "no_data") as connector:
            self._run_clients()
            self._end_phase(connector, "replay from an old slot")
        return {"records": list(map(json.loads, self._output.read_text().splitlines())), "phases": self._phases}

    def _execute(self, script: str) -> str:
        command = ["psql", "-XqAt", "-h", "127.0.0.1", "-p", str(self._port), "-U", "postgres"]
        result = subprocess.run(command, input=script, capture_output=True, text=True, check=True)
        errors = [line for line in result.stderr.splitlines() if "ERROR" in line]
        conflicts = ("deadlock", "is aborted", "concurrent update")
        assert all(any(conflict in error for conflict in conflicts) for error in errors), errors
        return result.stdout.strip()

    @contextmanager
    def _capturing(self, slot: str, snapshot_mode: str) -> Iterator[subprocess.Popen]:
        command = ["java", "-XX:TieredStopAtLevel=1", "-cp", "lib/*", PROGRAMS / "Capture.java", self._output]
        with subprocess.Popen(command, cwd=self._folder, stdin=subprocess.PIPE, text=True) as connector:
            try:
                connector.stdin.write(f"{CONNECTOR}database.port={self._port}\n")
                connector.stdin.write(f"slot.name={slot}\nsnapshot.mode={snapshot_mode}\n")
                connector.stdin.close()
                yield connector
            finally:
                connector.kill()

    def _wait_for_stream(self, connector: subprocess.Popen, slot: str) -> None:
        slots = "pg_replication_slots JOIN pg_stat_replication ON pid = active_pid"
        while slot not in self._execute(f"SELECT slot_name FROM {slots} WHERE state = 'streaming'"):
            assert connector.poll() is None
            time.sleep(1)

    def _end_phase(self, connector: subprocess.Popen, name: str) -> None:
        self._execute(f"INSERT INTO phases VALUES ('{name}')")
        while f'"name":"{name}"' not in (text := self._output.read_text()) or not text.endswith("\n"):
            assert connector.poll() is None
            time.sleep(1)
        # As text, so that decimals keep their digits.
        tables = {table: self._execute(f"SELECT jsonb_agg(t) FROM {table} t") for table in ("tickets", "trips")}
        self._phases.append({"name": name, "records": text.count("\n"), **tables})

    def _run_clients(self) -> None:
        scripts = ["".join(self._draw_transaction() for _ in range(self._transactions)) for _ in range(CLIENTS)]
        start = f"SELECT pg_sleep_until(to_timestamp({time.time() + 1}));"
        with ThreadPoolExecutor(CLIENTS) as pool:
            list(pool.map(self._execute, [start + script for script in scripts]))

    def _draw_transaction(self) -> str:
        statements = [self._draw_statement() for _ in range(self._rng.randint(1, 4))]
        return ";\n".join(["BEGIN", *statements, "ROLLBACK" if self._rng.random() < 0.1 else "COMMIT", ""])

    def _draw_statement(self) -> str:
        rng = self._rng
        key = rng.randrange(KEYS)
        number = rng.randrange(100_000)
        body = f"repeat('{number:05}', {rng.choice([1, 450, 450])})"
        moment = rng.choice(["infinity", "-infinity", "1974-06-15", "9999-12-31", "2026-03-01 10:00:00.123456"])
        insert = f"""INSERT INTO tickets VALUES ({key}, 'new', {number / 100}, localtimestamp, now(), current_date, {body},
            {body}::bytea, array_fill({key}, ARRAY[{rng.choice([1, 1, 520])}])) ON CONFLICT DO NOTHING"""
        return rng.choice(
            [
                insert,
                insert,
                f"UPDATE tickets SET status = '{rng.choice(['open', 'closed'])}' WHERE id IN ({key}, {key + 1})",
                f"UPDATE tickets SET {self._price} = {self._price} - {number / 100} WHERE id = {key}",
                f"UPDATE tickets SET opened = '{moment}', valid_to = '{moment}', due = '{moment}' WHERE id = {key}",
                f"UPDATE tickets SET {rng.choice([f'body = {body}', 'scan = NULL'])} WHERE id = {key}",
                f"DELETE FROM tickets WHERE id = {key}",
                f"INSERT INTO trips VALUES (nextval('trip_ids'), {rng.randint(1, 2)}, {number})",
                f"UPDATE trips SET month = 3 - month WHERE id = {key}",
                "SELECT pg_sleep(0.002)",
            ]
        )
