"""The main path on a secured cluster: every service logs in as its own user with only its documented permissions.

These only apply to names with a prefix.
"""

import asyncio
import csv
import json
import os
import re
import signal
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from unittest import mock

import httpx
import pytest
from confluent_kafka.admin import AclBindingFilter, AdminClient, NewPartitions, ResourceType

from fluvial.base.cassandra import connected
from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.transport.admin import KafkaAdmin, KafkaRequestError, admin_client, partition_counts
from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.messages import write_records
from fluvial.base.transport.publisher import Publisher
from fluvial.base.transport.registry import Registry
from fluvial.deployment.ledger.balance import read_ledger
from fluvial.deployment.provision.table_grants import list_grants
from fluvial.errors import ProvisioningError, TransportError
from fluvial.operations.cluster import ClusterSpec, LocalCluster
from fluvial.operations.cluster.artifacts import Artifact, read_lock, resolve
from fluvial.operations.cluster.java import find_java
from fluvial.settings import RegistrySettings, Settings, load_settings
from fluvial.stream_apps.plan.loading import load_catalog
from support.commands import Commands
from support.ports import PORTS
from support.secured_edits import SecuredOffice
from support.servers import disposable_cluster
from support.waiting import until

pytestmark = [
    pytest.mark.extended,
    pytest.mark.integration,
    pytest.mark.skipif(os.environ.get("FLUVIAL_TEST_SERVERS", "local") != "local", reason="tests local servers"),
]

SHOP = Path(__file__).parents[2] / "examples" / "shop"
PREFIX = "team-a."
READINGS = f"{PREFIX}iot.readings"
RULES = """
CREATE MATERIALIZED VIEW minutes WITH (key = 'sensor_id, metric', time = 'window_start') AS
SELECT sensor_id, metric, window_start, count(*) AS count, avg(value) AS mean
FROM tumble(iot_readings, event_time, INTERVAL 1 MINUTE) GROUP BY ALL;

CREATE MATERIALIZED VIEW hot WITH (alert = true) AS SELECT DISTINCT sensor_id FROM minutes WHERE mean > 90;
"""
VIEWS = """
CREATE TABLE visits (person VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, room VARCHAR NOT NULL)
WITH (key = 'person', time = 'event_time', identity = 'person, event_time');

CREATE TABLE rooms (room VARCHAR PRIMARY KEY, floor BIGINT NOT NULL);

CREATE MATERIALIZED VIEW floors AS SELECT floor, count(*) AS visits FROM visits JOIN rooms USING (room) GROUP BY floor;

CREATE MATERIALIZED VIEW absent WITH (alert = true) AS
SELECT person, max(event_time) AS seen FROM visits GROUP BY person HAVING seen < now() - INTERVAL 1 HOUR;
"""
ADDED_VIEW = (
    "CREATE MATERIALIZED VIEW people AS SELECT room, count(DISTINCT person) AS people FROM visits GROUP BY room;"
)
DENIAL = re.compile(r"authoriz|permission", re.IGNORECASE)


class Secured:
    """A running cluster, whose users have the permissions that `fluvial init --rights create` gives them."""

    def __init__(self, cluster: LocalCluster, folder: Path) -> None:
        self.cluster = cluster
        self.folder = folder
        (folder / "rules.sql").write_text(RULES)
        self._environment = {k: v for k, v in os.environ.items() if not k.startswith("FLUVIAL_")} | {
            "FLUVIAL_WORKER__DECLARATIONS": str(folder / "rules.sql"), "FLUVIAL_WORKER__CHECKPOINT_SECONDS": "0.5",
            "FLUVIAL_KAFKA__ID_PREFIX": PREFIX, "FLUVIAL_KAFKA__TOPIC_PREFIX": PREFIX,
        }  # fmt: skip
        self.administrator = Commands(self._environment | {"FLUVIAL_CLUSTER_DIR": str(cluster.directory)}, folder)
        self.administrator.run("init", "--quiet", "--rights", "create")

    def files(self, service: str) -> Path:
        return self.cluster.directory / "security" / f"fluvial-{service}"

    def commands(self, service: str, login: str = "password", **more: str) -> Commands:
        config = {"FLUVIAL_CONFIG": str(self.files(service) / f"{login}.toml")}
        return Commands(self._environment | config | more, self.folder)

    def settings(self, service: str, login: str = "password") -> Settings:
        with mock.patch.dict(os.environ, self.commands(service, login).environment, clear=True):
            return load_settings()


@pytest.fixture(scope="module", params=["5.0", pytest.param("4.1", marks=pytest.mark.trial)])
def secured(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Secured]:
    folder = tmp_path_factory.mktemp("secured")
    spec = ClusterSpec(ports="any", broker_heap_mb=512, node_heap_mb=768, secure=True, cassandra=request.param)
    with disposable_cluster(folder / "cluster", spec) as cluster:
        yield Secured(cluster, folder)


@contextmanager
def webhook() -> Iterator[tuple[str, list[str]]]:
    """Yield the URL of a webhook, and the rules of the alerts that it has received."""
    rules: list[str] = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            rules.append(json.loads(self.rfile.read(int(self.headers["content-length"])))["rule"])
            self.send_response(204)
            self.end_headers()

        def log_message(self, *_: object) -> None:
            pass

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/", rules
        finally:
            server.shutdown()
            thread.join()


async def publish_invalid_record(settings: Settings) -> None:
    async with Publisher(settings.kafka) as publisher:
        await (await publisher.publish(READINGS, None, spans_from_strings(["not Avro"])))


def test_services_need_no_other_permissions(secured: Secured) -> None:
    assert " 0 differ" in secured.commands("init").run("init").out
    gateway, api = (f"http://127.0.0.1:{PORTS.pick()}" for _ in range(2))
    grpc = f"127.0.0.1:{PORTS.pick()}"
    services: list[subprocess.Popen[bytes]] = []
    with ExitStack() as running, webhook() as (url, rules):
        for commands, *arguments in (
            (secured.commands("worker", "token"), "worker"),
            (secured.commands("sink", "certificate"), "sink"),
            (secured.commands("notifier", FLUVIAL_ALERTS__WEBHOOK_URL=url), "alerts", "notify"),
            (secured.commands("api", FLUVIAL_API__URL=api, FLUVIAL_API__AUTH="none"), "api"),
            (
                secured.commands(
                    "gateway", FLUVIAL_GATEWAY__HTTP_URL=gateway, FLUVIAL_GATEWAY__GRPC_TARGET=grpc,
                    FLUVIAL_GATEWAY__AUTH="none",
                ),
                "gateway",
            ),
        ):  # fmt: skip
            services.append(running.enter_context(commands.started(*arguments)))

        def wait_for(check: Callable[[], bool], what: str) -> None:
            until(lambda: check() or any(s.poll() is not None for s in services), 600, what)
            assert [s.args for s in services if s.poll() is not None] == []

        start = time.time() // 3600 * 3600 - 7200
        with (secured.folder / "readings.csv").open("w") as f:
            readings = [("s", "t", start + 20 * i, 99) for i in range(300)]
            csv.writer(f).writerows([("sensor_id", "metric", "event_time", "value"), *readings])
        secured.commands("import").run("import", "iot.readings", "readings.csv")
        asyncio.run(publish_invalid_record(secured.settings("gateway")))
        times = [int((start + seconds) * 1000) for seconds in (6000, 6200)]
        events = [{"sensor_id": "from-gateway", "metric": "t", "event_time": t, "value": 1.0} for t in times]

        def accepted() -> bool:
            try:
                return httpx.post(f"{gateway}/v1/topics/iot.readings/events", json=events, timeout=60).is_success
            except httpx.TransportError:
                return False

        wait_for(accepted, "the gateway accepts events")

        def sensors() -> str:
            try:
                return httpx.get(f"{api}/v1/series?table=minutes", timeout=60).text
            except httpx.TransportError:
                return ""

        wait_for(lambda: '"s"' in (found := sensors()) and "from-gateway" in found, "the API has both sensors")
        wait_for(lambda: "hot" in rules, "the webhook receives an alert")
        # The notifier and the sink read the topic of alerts independently.
        reader = secured.commands("api")
        wait_for(lambda: "hot" in reader.run("alerts", "list", "--from", "-1d").out, "the sink has written the alert")
        secured.commands("archive").run("archive", "iot.readings", "--to", "archive")
        secured.commands("status").run("status")
        audit = secured.settings("audit")

        def checkpointed_events() -> int:
            ledger = read_ledger(audit, load_catalog(audit))
            return sum(line.aggregated for line in ledger if line.name == "minutes")

        wait_for(lambda: checkpointed_events() >= len(readings) + len(events), "the checkpoints cover all events")
        secured.commands("audit").run("audit", "minutes", "--recompute")
        discarded = secured.commands("dead-letters").run(
            "dead-letters", "discard", "iot.readings", "--reason", "not Avro", "--yes"
        )
        assert discarded.out.startswith("1 dead letter")


def test_other_permissions_are_denied(secured: Secured) -> None:
    notifier = secured.settings("notifier", "certificate").kafka
    admin = AdminClient(librdkafka_config(notifier))
    visible_topics = {
        f"{PREFIX}fluvial.alerts",
        f"{PREFIX}fluvial.alerts.dead-letter",
        f"{PREFIX}fluvial-worker.deployment",
    }
    assert set(admin.list_topics(timeout=30).topics) == visible_topics
    other = f"{PREFIX}fluvial.minutes"
    with pytest.raises(ProvisioningError, match=f"lacks the permission Describe for topic {other}"):
        partition_counts(notifier, {other})
    group = f"{PREFIX}fluvial-worker"
    with pytest.raises(KafkaRequestError, match="authorization failed"):
        KafkaAdmin.connect(notifier).describe_group(group)
    assert KafkaAdmin.connect(secured.settings("status", "token").kafka).describe_group(group).state


def test_java_client_logs_in_with_the_same_user(secured: Secured) -> None:
    tools = Artifact.parse(
        "org.apache.kafka:kafka-tools:jar:4.4.0", "4eb9a7fbfd63badfd8d1a677aa2d54b47b2b2d442ff7d68fd223972afea1954c"
    )
    jars = ":".join(map(str, resolve([*read_lock()["kafka"], tools])))
    properties = secured.files("status") / "java.properties"
    command = ["--command-config", properties, "--describe", "--entity-type", "topics", "--entity-name", READINGS]
    brokers = secured.settings("status").kafka.brokers
    java = [
        find_java(),
        "-XX:TieredStopAtLevel=1",
        "-cp",
        jars,
        "org.apache.kafka.tools.ConfigCommand",
        "--bootstrap-server",
        brokers,
    ]
    done = subprocess.run([*java, *command], capture_output=True, text=True, check=False)
    assert f"Dynamic configs for topic {READINGS}" in done.stdout, done.stderr


def test_registry_accepts_tokens_of_the_token_server(secured: Secured) -> None:
    found = secured.settings("gateway", "token")
    oauth = {name: getattr(found.kafka, name) for name in ("oauth_token_url", "oauth_client_id", "oauth_client_secret")}
    settings = RegistrySettings(url=found.registry.url, ssl_ca_location=found.registry.ssl_ca_location, **oauth)
    with Registry(settings) as registry:
        assert registry.compatibility(f"{READINGS}-value") is not None


@pytest.mark.trial
def test_the_shop_example_only_reads_the_topics_of_its_services(secured: Secured) -> None:
    shop = {
        "FLUVIAL_WORKER__DECLARATIONS": str(SHOP / "declaration.py"),
        "FLUVIAL_WORKER__SHIPPED": "false",
        "FLUVIAL_KAFKA__ID_PREFIX": "team-b.",
        "FLUVIAL_KAFKA__TOPIC_PREFIX": "team-b.",
        "FLUVIAL_KAFKA__PARTITIONS": "2",
        "FLUVIAL_CASSANDRA__KEYSPACE": "shop",
    }
    administrator = Commands({**secured.administrator.environment, **shop}, secured.folder)
    subprocess.run([sys.executable, SHOP / "generate.py"], env=administrator.environment, check=True)
    administrator.run("init", "--quiet", "--rights", "create")
    assert "note" not in secured.commands("init", **shop).run("init").out
    with ExitStack() as running:
        services = [running.enter_context(secured.commands(s, **shop).started(s)) for s in ("copier", "worker", "sink")]

        def has_unpaid_orders() -> bool:
            assert [service.args for service in services if service.poll() is not None] == []
            hours = secured.commands("api", **shop).run("sql", "SELECT store FROM store_hour WHERE unpaid > 3")
            return "Hamburg" in hours.out

        until(has_unpaid_orders, 600, "the copied orders and payments are joined")
        assert "example-orders" in secured.commands("status", **shop).run("status", "--all").out
    copier = secured.settings("copier").kafka
    with pytest.raises(TransportError, match="authorization failed"):
        write_records(copier, "example-orders", {"key": b"{}"})


@pytest.mark.trial
def test_views_and_their_changes_need_no_other_permissions(secured: Secured, tmp_path: Path) -> None:
    declarations = tmp_path / "views.sql"
    declarations.write_text(VIEWS)
    gateway, api = (f"http://127.0.0.1:{PORTS.pick()}" for _ in range(2))
    variables = {
        "FLUVIAL_WORKER__DECLARATIONS": str(declarations),
        "FLUVIAL_WORKER__SHIPPED": "false",
        "FLUVIAL_KAFKA__ID_PREFIX": "team-c.",
        "FLUVIAL_KAFKA__TOPIC_PREFIX": "team-c.",
        "FLUVIAL_CASSANDRA__KEYSPACE": "office",
        "FLUVIAL_API__URL": api,
        "FLUVIAL_API__AUTH": "none",
        "FLUVIAL_GATEWAY__HTTP_URL": gateway,
        "FLUVIAL_GATEWAY__GRPC_TARGET": f"127.0.0.1:{PORTS.pick()}",
        "FLUVIAL_GATEWAY__AUTH": "none",
    }
    administrator = Commands({**secured.administrator.environment, **variables}, tmp_path)
    services: list[subprocess.Popen[bytes]] = []

    def log_in(user: str) -> Commands:
        return Commands(secured.commands(user, **variables).environment, tmp_path)

    def run_as(user: str, *arguments: str) -> str:
        output = log_in(user).run(*arguments)
        assert not DENIAL.search(output.out + output.err), output
        return output.out

    def select(statement: str) -> list[str]:
        _, *lines = run_as("api", "sql", "--wait", "--timeout", "300", "--format", "csv", statement).splitlines()
        return list(map(",".join, csv.reader(lines)))

    def is_accepted(url: str, body: object) -> bool:
        assert [service.args for service in services if service.poll() is not None] == []
        try:
            return httpx.post(url, json=body, timeout=120).is_success
        except httpx.TransportError:
            return False

    administrator.run("init", "--quiet", "--rights", "create")
    assert " 0 differ" in run_as("init", "init")
    with ExitStack() as running:
        services += [running.enter_context(log_in(name).started(name)) for name in ("worker", "sink", "api", "gateway")]
        (tmp_path / "rooms.csv").write_text("room,floor\nhall,1\n")
        run_as("import", "import", "rooms", "rooms.csv")
        run_as("import", "sql", "INSERT INTO rooms VALUES ('attic', 2)")
        visits = [
            {"person": person, "event_time": "2026-03-01T10:00:00Z", "room": room}
            for person, room in (("p1", "hall"), ("p2", "hall"), ("p3", "attic"))
        ]
        until(lambda: is_accepted(f"{gateway}/v1/topics/visits/events", visits), 300, "the gateway accepts events")
        assert select("SELECT floor, visits FROM floors ORDER BY floor") == ["1,2", "2,1"]
        until(lambda: "absent" in run_as("api", "alerts", "list", "--from", "-1d"), 300, "the alert fires")

        declarations.write_text(VIEWS.replace("count(*) AS visits", "10 * count(*) AS visits") + ADDED_VIEW)
        administrator.run("init", "--quiet", "--rights", "create")
        assert "the workers have caught up" in administrator.run("apply", "--yes").err
        statement = {"sql": "FROM people JOIN visits USING (room)", "wait": 60}
        until(lambda: is_accepted(f"{api}/v1/sql", statement), 300, "the API reads the new view and a table")

        run_as("erase", "erase", "--key", "person=p2", "--yes")
        assert select("SELECT person FROM visits ORDER BY person") == ["p1", "p3"]

        admin = admin_client(secured.cluster.settings.kafka)
        admin.create_partitions([NewPartitions("team-c.visits", 2)])["team-c.visits"].result(60)
        worker_log = tmp_path / "fluvial-worker-1.log"
        until(lambda: "waiting for `fluvial apply`" in worker_log.read_text(), 300, "the worker notices the partition")
        # Version 0.4 has not created it.
        task_acls = AclBindingFilter("topic", "team-c.visits.fluvial-tasks.", "prefixed", None, None, "any", "any")
        assert admin.delete_acls([task_acls])[task_acls].result(60)
        until(lambda: not admin.describe_acls(task_acls).result(60), 60)
        assert "User:fluvial-worker lacks" in administrator.run("doctor", code=None).out
        refusal = administrator.run("apply", "--yes", code=1).err
        assert "User:fluvial-worker lacks the permission Read for topic team-c.visits.fluvial-tasks.1" in refusal
        administrator.run("init", "--quiet", "--rights", "create")
        assert "the workers have caught up" in administrator.run("apply", "--yes").err

        assert select("SELECT floor, visits FROM floors ORDER BY floor") == ["1,10", "2,10"]
        assert select("SELECT room, people FROM people ORDER BY room") == ["attic,1", "hall,1"]
        assert worker_log.read_text().count(": restarting") <= 2, "the end of the rebuild needs no restart"
        assert "people" in run_as("status", "status")
        assert "lacks the permission" not in administrator.run("doctor", code=None).out
        run_as("audit", "audit", "floors", "--recompute")
        assert [service.args for service in services if service.poll() is not None] == []
    lines = [line for log in tmp_path.glob("*.log") for line in log.read_text().splitlines()]
    assert list(filter(DENIAL.search, lines)) == []


def deploy_office(secured: Secured, folder: Path) -> SecuredOffice:
    name = f"office_{uuid.uuid4().hex[:8]}"
    variables = {
        "FLUVIAL_WORKER__DECLARATIONS": str(folder / "views.sql"),
        "FLUVIAL_WORKER__SHIPPED": "false",
        "FLUVIAL_KAFKA__ID_PREFIX": f"{name}.",
        "FLUVIAL_KAFKA__TOPIC_PREFIX": f"{name}.",
        "FLUVIAL_CASSANDRA__KEYSPACE": name,
        "FLUVIAL_STORAGE__URL": str(folder / "storage"),
    }
    office = SecuredOffice(
        Commands({**secured.administrator.environment, **variables}, folder),
        lambda user: Commands(secured.commands(user, **variables).environment, folder),
        folder,
    )
    office.grant()
    office.log_in("import").run("sql", "INSERT INTO rooms VALUES ('hall', 1)")
    return office


def test_edits_keep_grants_and_stop_no_service(secured: Secured, tmp_path: Path) -> None:
    office = deploy_office(secured, tmp_path)
    administrator = office.administrator
    keyspace = administrator.environment["FLUVIAL_CASSANDRA__KEYSPACE"]
    with office.running(), connected(secured.cluster.settings.cassandra, "write") as session:
        session.execute("CREATE ROLE IF NOT EXISTS analyst", timeout=60)
        session.execute(f"GRANT SELECT ON TABLE {keyspace}.people TO analyst", timeout=60)
        grants = list_grants(session, keyspace, "people")
        office.require_live_views()

        office.selects["busy"] = "SELECT room, count(*) AS n FROM visits GROUP BY room"
        office.write_declarations()
        refusal = administrator.run("apply", "--yes", code=1).err
        assert "nothing was changed: User:fluvial-worker lacks the permission" in refusal
        assert "role fluvial-sink lacks the permission MODIFY for table busy" in administrator.run("plan").err
        del office.selects["busy"]

        # After `fluvial init`, the registry has the new schema, but the workers still need `apply`.
        office.tables = office.tables.replace("steps INTEGER", "steps INTEGER, note VARCHAR")
        office.grant()
        assert "alter visits" in administrator.run("plan").out

        office.selects["people"] = office.selects["people"].replace("count(*)", "count(*)::DOUBLE")
        office.write_declarations()
        with administrator.started("apply", "--yes", FLUVIAL_FAILPOINTS="apply.amid-replaced-table=kill") as killed:
            assert killed.wait(300) == -signal.SIGKILL
        administrator.run("apply", "--yes")
        assert list_grants(session, keyspace, "people") == grants
        office.require_live_views()
        assert "No changes" in administrator.run("plan").out

    # Version 0.5 has not granted the lease.
    admin = admin_client(secured.cluster.settings.kafka)
    for resource in (ResourceType.TRANSACTIONAL_ID, ResourceType.TOPIC):
        lease = f"{keyspace}.fluvial-worker.lease"
        lease_acls = AclBindingFilter(resource, lease, "literal", None, None, "any", "any")
        assert admin.delete_acls([lease_acls])[lease_acls].result(60)
        until(lambda acls=lease_acls: not admin.describe_acls(acls).result(60), 60)
        refusal = office.log_in("erase").run("erase", "--key", "person=p1", "--yes", code=1).err
        assert "may not take the lease" in refusal
        assert "fluvial init --rights create" in refusal
    assert "No changes" in office.log_in("status").run("plan").out


@pytest.mark.trial
@pytest.mark.timeout(3600)
def test_services_follow_every_kind_of_edit(secured: Secured, tmp_path: Path) -> None:
    def edit_view(select: str, options: str = "") -> None:
        office.selects["people"] = select
        office.options["people"] = options
        office.apply()

    def edit_tables(former: str, new: str) -> str:
        assert former in office.tables
        office.tables = office.tables.replace(former, new)
        return office.apply().out

    def undo(output: str) -> None:
        [snapshot] = re.findall(r"--snapshot ([\d-]+)", output)
        office.grant()
        office.administrator.run("storage", "restore", "--snapshot", snapshot, "--yes")
        office.require_live_views()

    office = deploy_office(secured, tmp_path)
    with office.running():
        office.require_live_views()
        office.selects["busy"] = "SELECT room, count(DISTINCT person) AS people FROM visits GROUP BY room"
        office.apply()

        edit_view("SELECT person, 2 * count(*) AS n FROM visits GROUP BY person")
        edit_view("SELECT person, count(*) AS n, min(room) AS room FROM visits GROUP BY person")
        edit_view("SELECT person, count(*) AS n FROM visits GROUP BY person")
        edit_view("SELECT person, count(*) AS m FROM visits GROUP BY person", "WITH (renamed_from = {'m': 'n'})")
        edit_view("SELECT person, count(*)::VARCHAR AS m FROM visits GROUP BY person")
        edit_view("SELECT person, room, count(*) AS n FROM visits GROUP BY ALL", "WITH (key = 'room')")
        edit_view("SELECT person, event_time FROM visits", "WITH (key = 'person', time = 'event_time')")
        edit_view("SELECT person, count(*) AS n FROM visits GROUP BY person", "WITH (alert = true)")

        edit_tables("steps INTEGER", "steps INTEGER, note VARCHAR")
        assert "lacks" not in office.administrator.run("plan").out
        edit_tables("steps INTEGER", "steps BIGINT")
        edit_tables(", note VARCHAR", "")
        edit_tables("key = 'person'", "key = 'room'")
        former_tables = office.tables
        output = edit_tables("room VARCHAR NOT NULL", "room VARCHAR NOT NULL CHECK (person <> 'p1' OR steps IS NULL)")
        office.tables = former_tables
        undo(output)

        office.tables += "CREATE TABLE badges (person VARCHAR PRIMARY KEY, colour VARCHAR);"
        office.selects["badgeless"] = "SELECT DISTINCT person FROM visits ANTI JOIN badges USING (person)"
        office.apply()
        office.apply("--rebuild", "floors")
        office.apply("--rebuild", "visits")
        office.administrator.environment = {**office.administrator.environment, "FLUVIAL_WORKER__PARALLELISM": "2"}
        office.apply()

        former_tables = office.tables
        former_selects = dict(office.selects)
        del office.selects["busy"]
        office.apply()
        del office.selects["badgeless"]
        office.tables = office.tables.partition("CREATE TABLE badges")[0]
        output = office.apply("--drop-removed").out
        office.tables = former_tables
        office.selects = former_selects
        undo(output)

        office.log_in("erase").run("sql", "--yes", "DELETE FROM visits WHERE person = 'p2'")
        office.log_in("erase").run("erase", "--key", "person=p0", "--yes")
        office.require_live_views()
        office.administrator.run("storage", "backup", str(tmp_path / "backup"))

    with connected(secured.cluster.settings.cassandra, "write") as session:
        session.execute(f"DROP KEYSPACE {office.administrator.environment['FLUVIAL_CASSANDRA__KEYSPACE']}", timeout=120)
    office.administrator.run("storage", "restore", str(tmp_path / "backup"), "--yes")
    office.grant()
    with office.running():
        office.require_live_views()
    lines = [line for log in tmp_path.glob("*.log") for line in log.read_text().splitlines()]
    assert list(filter(DENIAL.search, lines)) == []
