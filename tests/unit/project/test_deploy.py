"""The files in deploy/: the Helm chart, the systemd unit and the bill of materials."""

import json
import re
import shutil
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
import yaml

from fluvial.base.archive.profiles import choose_profile
from fluvial.base.diagnostics import metrics
from fluvial.cli.change import EXIT_UNFINISHED
from fluvial.errors import SettingsError
from fluvial.settings import Settings, load_settings
from support.kubernetes import service_variables

ROOT = Path(__file__).parents[3]
CHART = ROOT / "deploy" / "helm"
OBJECTS_WITHOUT_SCHEMA = {"ScaledObject"}  # KEDA's


def render(folder: Path, values: Mapping[str, Any], *options: str, code: int = 0) -> Any:
    """Return the rendered objects by kind and name, without the prefix of the release; or the error message."""
    helm = shutil.which("helm") or pytest.skip("helm is not installed")
    (folder / "values.yaml").write_text(json.dumps({"storage": {"url": "hdfs://namenode/tables"}, **values}))
    command = [helm, "template", "x", str(CHART), "--values", str(folder / "values.yaml"), "--kube-version", "1.34.0"]
    done = subprocess.run([*command, *options], capture_output=True, text=True, check=False)
    assert done.returncode == code, done.stderr
    if code:
        return done.stderr
    return {(o["kind"], o["metadata"]["name"].removeprefix("x-")): o for o in yaml.safe_load_all(done.stdout) if o}


def variables(pod: Mapping[str, Any]) -> dict[str, str]:
    """Return the settings in a pod's environment."""
    env = pod["spec"]["containers"][0]["env"]
    return {e["name"]: e["value"] for e in env if e["name"].startswith("FLUVIAL_") and "value" in e}


def settings_in(environ: Mapping[str, str]) -> Settings:
    return load_settings(environ=environ, config_file=Path("none"), cluster_file=Path("none"))


def pod_of(objects: Mapping[tuple[str, str], Any], name: str) -> Any:
    if ("CronJob", name) in objects:
        return objects["CronJob", name]["spec"]["jobTemplate"]["spec"]["template"]
    [workload] = [objects[kind, name] for kind in ("Deployment", "StatefulSet", "Job") if (kind, name) in objects]
    return workload["spec"]["template"]


def container_of(objects: Mapping[tuple[str, str], Any], name: str) -> Any:
    return pod_of(objects, name)["spec"]["containers"][0]


BACKUP = {
    "stores": {"backup": {"url": "s3://backups", "variables": {"AWS_REGION": "eu-west-1"}, "secret": "backup-keys"}},
    "jobs": {"backup": {"args": ["storage", "backup", "s3://backups/fluvial"], "schedule": "17 3 * * *"}},
}
SCALED = {"enabled": True, "lag": 2_000_000, "authentication": "kafka-login"}


@pytest.mark.parametrize(
    "values",
    [
        {},
        {
            "secrets": {"variables": "passwords", "files": ""},
            "init": {"variables": "admin"},
            "storage": {"claim": "tables"},
            "imagePullSecret": "registry-login",
            "network": {"metadataService": True},
            **BACKUP,
            "declarations": {"energy.py": "DECLARATION = None"},
            "settings": {"kafka": {"max_request_bytes": 8_388_608}, "gateway": {"tls_cert": "/etc/fluvial/tls.pem"}},
            "services": {
                "worker": {"autoscale": SCALED, "variables": "worker", "cache": {"storageClass": "ssd"}},
                "notifier": {"replicas": 1},
                "copier": {"replicas": 2},
                "api": {"replicas": 0},
            },
        },
    ],
)
@pytest.mark.slow
def test_chart_renders_valid_objects(values: dict[str, Any], tmp_path: Path) -> None:
    kubernetes_validate = pytest.importorskip("kubernetes_validate")
    objects = render(tmp_path, values)
    for (kind, _), found in objects.items():
        if kind not in OBJECTS_WITHOUT_SCHEMA:
            kubernetes_validate.validate(found, "1.34", strict=True)
    for name in ("worker", "sink"):
        pod = objects["StatefulSet", name]["spec"]["template"]
        settings = settings_in(variables(pod))
        assert settings.kafka.partitions == 12
        assert settings.kafka.max_request_bytes == 8_388_608
    assert ("Deployment", "gateway") in objects
    assert (("Deployment", "notifier") in objects, ("Deployment", "api") in objects) == (bool(values), not values)


def test_chart_scales_up_to_the_number_of_partitions(tmp_path: Path) -> None:
    worker = {"autoscale": SCALED}
    objects = render(tmp_path, {"settings": {"worker": {"group": "mine"}}, "services": {"worker": worker}})
    assert "replicas" not in objects["StatefulSet", "worker"]["spec"]
    scaled = objects["ScaledObject", "worker"]["spec"]
    assert (scaled["minReplicaCount"], scaled["maxReplicaCount"]) == (2, 12)
    trigger, of_tasks = scaled["triggers"]
    assert (trigger["metadata"]["consumerGroup"], trigger["metadata"]["lagThreshold"]) == ("mine", "2000000")
    assert trigger["metadata"]["excludePersistentLag"] == "true"
    assert trigger["authenticationRef"] == {"name": "kafka-login"}
    assert of_tasks["metadata"] == {
        "url": "http://x-worker.default.svc:9464/metrics",
        "format": "prometheus",
        "valueLocation": metrics.WORKER_TASK_LAG.name,
        "aggregateFromKubeServiceEndpoints": "true",
        "aggregationType": "sum",
        "targetValue": "2000000",
    }


@pytest.mark.parametrize("group", ["mine", "team-mine"])
def test_autoscalers_watch_the_groups_that_the_services_use(group: str, tmp_path: Path) -> None:
    common = {"autoscale": SCALED}
    second = common | {"args": ["worker"], "stable": True, "replicas": 1, "graceSeconds": 90}
    services = {"worker": common, "sink": common, "second": second | {"settings": {"worker": {"group": group}}}}
    objects = render(tmp_path, {"settings": {"kafka": {"id_prefix": "team-"}}, "services": services})
    watched = [objects["ScaledObject", name]["spec"]["triggers"][0]["metadata"]["consumerGroup"] for name in services]
    worker, sink, other = (settings_in(variables(pod_of(objects, name))) for name in services)
    assert watched == [worker.worker.group, sink.sink.group, other.worker.group]
    assert watched == ["team-fluvial-worker", "team-fluvial-sink", "team-mine"]


@pytest.mark.parametrize("name", ["fluvial", "fluvial-api", "fluvial-watch", "fluvial-kafka-2"])
def test_variables_of_kubernetes_services_are_no_settings(name: str) -> None:
    ports = [{"name": "http", "port": 8080}, {"name": "grpc-web", "port": 8071}]
    added = service_variables({"metadata": {"name": name}, "spec": {"clusterIP": "192.0.2.7", "ports": ports}})
    own = {"FLUVIAL_WATCH__PORT": "9464"}
    assert settings_in(added | own) == settings_in(own)
    with pytest.raises(SettingsError, match="unknown setting 'cassandra_port'"):
        settings_in(added | {"FLUVIAL_CASSANDRA_PORT": "9042"})


def test_settings_can_be_lists(tmp_path: Path) -> None:
    services = {"worker": {"autoscale": {"enabled": True}}}
    objects = render(tmp_path, {"settings": {"kafka": {"brokers": ["a:9092", "b:9092"]}}, "services": services})
    assert settings_in(variables(pod_of(objects, "worker"))).kafka.brokers == "a:9092,b:9092"
    assert objects["ScaledObject", "worker"]["spec"]["triggers"][0]["metadata"]["bootstrapServers"] == "a:9092,b:9092"


def test_api_pods_share_a_cursor_secret_unless_the_settings_have_one(tmp_path: Path) -> None:
    objects = render(tmp_path, {"secrets": {"variables": "own"}})
    assert [source["secretRef"]["name"] for source in container_of(objects, "api")["envFrom"]] == ["x-cursors", "own"]
    assert [source["secretRef"]["name"] for source in container_of(objects, "init")["envFrom"]] == ["own"]
    assert settings_in(objects["Secret", "cursors"]["data"]).api.cursor_secret is not None
    objects = render(tmp_path, {"settings": {"api": {"cursor_secret_file": "/etc/fluvial/cursors"}}})
    assert not container_of(objects, "api")["envFrom"]


def test_probes_need_no_client_certificate(tmp_path: Path) -> None:
    tls = {"tls_cert": "/etc/fluvial/tls.pem"}
    objects = render(tmp_path, {"settings": {"gateway": tls | {"tls_client_ca": "/etc/fluvial/ca.pem"}, "api": tls}})
    for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
        assert container_of(objects, "gateway")[probe]["tcpSocket"] == {"port": "http"}
        assert container_of(objects, "api")[probe]["httpGet"]["scheme"] == "HTTPS"
        assert container_of(objects, "worker")[probe]["httpGet"]["scheme"] == "HTTP"


def test_servers_have_the_memory_for_all_their_tls_connections(tmp_path: Path) -> None:
    idle_mib, connection_kib = 313, 82  # docs/benchmarks.md
    objects = render(tmp_path, {})
    settings = settings_in(variables(pod_of(objects, "api")))
    for name, connections, work_mib in (
        ("gateway", settings.gateway.max_connections, settings.gateway.max_in_flight_bytes >> 20),
        ("api", settings.api.max_connections, settings.sql.concurrency * settings.sql.memory_mb),
    ):
        limit_gib = int(container_of(objects, name)["resources"]["limits"]["memory"].removesuffix("Gi"))
        assert idle_mib + connections * connection_kib / 1024 + work_mib < limit_gib * 1024


def test_ports_follow_from_the_settings(tmp_path: Path) -> None:
    api = {"url": "https://[::]:8443/", "mysql_url": "mysql://0.0.0.0:3307"}
    objects = render(tmp_path, {"settings": {"api": api}})
    ports = {
        name: {port["name"]: port["port"] for port in objects["Service", name]["spec"]["ports"]}
        for name in ("api", "gateway", "sink")
    }
    assert ports == {
        "api": {"http": 8443, "mysql": 3307},
        "gateway": {"http": 8070, "grpc": 8071},
        "sink": {"http": 9464},
    }
    error = render(tmp_path, {"settings": {"api": {"url": "http://api"}}}, code=1)
    assert "settings.api.url must end with a port: http://api" in error


def test_declarations_reach_all_pods_and_a_change_replaces_them(tmp_path: Path) -> None:
    files = {"a.py": "import rates\nDECLARATION = 1\n", "b.py": "DECLARATION: int = 2", "rates.py": "", "a.avsc": "{}"}
    objects = render(tmp_path, {"declarations": files})
    changed = render(tmp_path, {"declarations": files | {"rates.py": "RATE = 1"}})
    for name in ("init", "worker", "sink", "gateway", "api"):
        pod = pod_of(objects, name)
        assert settings_in(variables(pod)).worker.declarations == "/declarations/a.py,/declarations/b.py"
        config_map = objects["ConfigMap", pod["spec"]["volumes"][-1]["configMap"]["name"].removeprefix("x-")]
        assert config_map["data"] == files
        assert ("helm.sh/hook" in config_map["metadata"].get("annotations", {})) == (name == "init")
        assert pod != pod_of(changed, name)
    assert "escape the dots" in render(tmp_path, {"declarations": {"a": {"py": ""}}}, code=1)


def test_only_jobs_get_sql_files_and_an_edit_replaces_no_service(tmp_path: Path) -> None:
    files = {"views.sql": "CREATE TABLE t (k INT PRIMARY KEY);", "a.py": "DECLARATION = 1"}
    objects = render(tmp_path, {"declarations": files})
    changed = render(tmp_path, {"declarations": files | {"views.sql": "edited", "more.sql": ""}})
    job = pod_of(objects, "init")
    assert settings_in(variables(job)).worker.declarations == "/declarations/a.py,/declarations/views.sql"
    for name in ("worker", "sink", "gateway", "api"):
        pod = pod_of(objects, name)
        assert pod["spec"]["volumes"][-1]["configMap"]["items"] == [{"key": "a.py", "path": "a.py"}]
        assert pod == pod_of(changed, name)
    reading = render(tmp_path, {"declarations": files | {"a.py": "DECLARATION = read('views.sql')"}})
    assert len(pod_of(reading, "worker")["spec"]["volumes"][-1]["configMap"]["items"]) == 2


@pytest.mark.parametrize(("storage_class", "source"), [("", "emptyDir"), ("ssd", "ephemeral")])
def test_workers_cache_views_in_a_volume_that_they_cannot_fill(storage_class: str, source: str, tmp_path: Path) -> None:
    objects = render(tmp_path, {"services": {"worker": {"cache": {"gigabytes": 10, "storageClass": storage_class}}}})
    pod = pod_of(objects, "worker")
    worker = settings_in(variables(pod)).worker
    [volume] = [volume for volume in pod["spec"]["volumes"] if volume["name"] == "cache"]
    assert '"10Gi"' in json.dumps(volume[source])
    assert worker.view_disk_mb == 9_000
    assert {"name": "cache", "mountPath": worker.view_cache_dir} in container_of(objects, "worker")["volumeMounts"]
    assert "cache" not in [volume["name"] for volume in pod_of(objects, "sink")["spec"]["volumes"]]


@pytest.mark.parametrize(
    ("worker", "disk"),
    [
        ({}, "10Gi"),
        ({"cache": {"gigabytes": 56}}, "57Gi"),
        ({"cache": {"storageClass": "ssd"}}, None),
        ({"resources": {"requests": {"ephemeral-storage": "20Gi"}}}, "20Gi"),
        ({"resources": {"limits": {"ephemeral-storage": "8Gi"}}}, "8Gi"),
    ],
)
def test_workers_request_the_disk_of_their_cache(worker: dict[str, Any], disk: str | None, tmp_path: Path) -> None:
    requests = container_of(render(tmp_path, {"services": {"worker": worker}}), "worker")["resources"]["requests"]
    assert (requests.get("ephemeral-storage"), requests["memory"]) == (disk, "1Gi")


def test_pods_may_reach_the_secured_ports_of_managed_brokers(tmp_path: Path) -> None:
    policy = next(content for (kind, _), content in render(tmp_path, {}).items() if kind == "NetworkPolicy")
    assert {9094, 9096, 9098} <= {entry["port"] for rule in policy["spec"]["egress"] for entry in rule["ports"]}


def list_metadata_addresses(objects: Mapping[tuple[str, str], Any]) -> dict[str, set[str]]:
    """Return the single addresses that pods may reach, by their names. All pods have the same other rule."""
    policies = {name: content["spec"] for (kind, name), content in objects.items() if kind == "NetworkPolicy"}
    assert {"init", "apply", "worker", "gateway"} <= policies.keys()
    addresses = {}
    for name, policy in policies.items():
        assert policy["podSelector"]["matchLabels"] == pod_of(objects, name)["metadata"]["labels"]
        general_rule, *rules = policy["egress"]
        assert general_rule == policies["worker"]["egress"][0]
        assert {"port": 80} not in general_rule["ports"]
        if rules:
            addresses[name] = {f"{rule['to'][0]['ipBlock']['cidr']}:{rule['ports'][0]['port']}" for rule in rules}
    return addresses


AZURE_ROLE = {"169.254.169.254/32:80"}
AWS_ROLE = AZURE_ROLE | {"169.254.170.23/32:80"}
GOOGLE_ROLE = AZURE_ROLE | {"169.254.169.252/32:988"}
FILE_USERS = ("init", "apply", "worker", "api")
IN_S3 = {"storage": {"url": "s3://bucket/tables"}}
WITH_SECRET = {"secrets": {"variables": "passwords"}}


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({"network": {"metadataService": True}}, {}),
        ({"storage": {"url": "hdfs://namenode/tables"}}, {}),
        (IN_S3, dict.fromkeys(FILE_USERS, AWS_ROLE)),
        ({"storage": {"url": "az://container/tables"}}, dict.fromkeys(FILE_USERS, AZURE_ROLE)),
        ({"storage": {"url": "gs://bucket/tables"}}, dict.fromkeys(FILE_USERS, GOOGLE_ROLE)),
        (IN_S3 | {"network": {"metadataService": False}}, {}),
        (IN_S3 | WITH_SECRET, {}),
        (IN_S3 | WITH_SECRET | {"network": {"metadataService": True}}, dict.fromkeys(FILE_USERS, AWS_ROLE)),
        (BACKUP, {}),
        ({"jobs": BACKUP["jobs"]}, {"backup": AWS_ROLE}),
        (
            {"settings": {"kafka": {"oauth_token_provider": "msk.py:token"}}, "network": {"metadataService": True}},
            dict.fromkeys((*FILE_USERS, "sink", "gateway"), AWS_ROLE),
        ),
    ],
)
def test_only_pods_that_need_the_machines_role_may_reach_it(values: Any, expected: Any, tmp_path: Path) -> None:
    assert list_metadata_addresses(render(tmp_path, values)) == expected


def test_policy_of_init_exists_before_that_job(tmp_path: Path) -> None:
    objects = render(tmp_path, {})
    policy, job = (objects[kind, "init"]["metadata"]["annotations"] for kind in ("NetworkPolicy", "Job"))
    assert policy["helm.sh/hook"] == job["helm.sh/hook"]
    assert int(policy["helm.sh/hook-weight"]) < int(job.get("helm.sh/hook-weight", 0))


def test_apply_runs_in_a_job_with_a_cache_of_its_own(tmp_path: Path) -> None:
    values = {
        "init": {"args": ["apply", "--no-wait"], "variables": "admin"},
        "storage": {"claim": "tables"},
        "settings": {"worker": {"parallelism": 8}},
        "jobs": {"apply": {"cache": {"gigabytes": 40}}},
    }
    objects = render(tmp_path, values)
    assert objects["CronJob", "apply"]["spec"]["suspend"] is True
    for name, gigabytes in (("apply", 40), ("init", 9), ("worker", 9)):
        pod = pod_of(objects, name)
        settings = settings_in(variables(pod))
        assert (settings.worker.view_disk_mb, settings.worker.parallelism) == (900 * gigabytes, 8)
        assert settings.storage.url == "/storage"
        assert {"name": "cache", "emptyDir": {"sizeLimit": f"{gigabytes}Gi"}} in pod["spec"]["volumes"]
        assert container_of(objects, name)["resources"]["requests"]["ephemeral-storage"] == f"{gigabytes + 1}Gi"
    container = container_of(objects, "apply")
    assert (container["args"], container["envFrom"]) == (["apply"], [{"secretRef": {"name": "admin"}}])
    assert container["resources"]["limits"] == container_of(objects, "worker")["resources"]["limits"]
    assert "has the name of a service" in render(tmp_path, {"jobs": {"sink": {"args": ["doctor"]}}}, code=1)


def test_only_pods_that_name_a_store_get_its_variables(tmp_path: Path) -> None:
    stores = BACKUP["stores"] | {"old": {"url": "s3://back", "variables": {"AWS_ALLOW_HTTP": True}}}
    jobs = BACKUP["jobs"] | {"doctor": {"args": ["doctor"]}}
    objects = render(tmp_path, {"stores": stores, "jobs": jobs, "settings": {"worker": {"archive": "s3://back"}}})

    def list_stores(name: str) -> list[str]:
        return re.findall(r"FLUVIAL_STORE_(\w+)__URL", " ".join(variables(pod_of(objects, name))))

    assert list(map(list_stores, ("gateway", "worker", "backup", "doctor"))) == [[], ["OLD"], *[["BACKUP", "OLD"]] * 2]
    environ = variables(pod_of(objects, "backup"))
    assert settings_in(environ).worker.archive == "s3://back"
    assert choose_profile("s3://backups/fluvial", environ).own == {"AWS_REGION": "eu-west-1"}
    assert choose_profile("s3://back", environ).own == {"AWS_ALLOW_HTTP": "true"}
    secret = {"prefix": "FLUVIAL_STORE_BACKUP__", "secretRef": {"name": "backup-keys"}}
    assert (container_of(objects, "backup")["envFrom"], container_of(objects, "worker")["envFrom"]) == ([secret], None)
    schedule = objects["CronJob", "backup"]["spec"]
    assert (schedule["schedule"], schedule["suspend"]) == ("17 3 * * *", False)


def test_storage_is_an_object_store_or_a_shared_volume(tmp_path: Path) -> None:
    objects = render(tmp_path, {"storage": {"claim": "tables"}})
    for name in ("init", "worker", "api"):
        path = settings_in(variables(pod_of(objects, name))).storage.url
        mount = {"name": "storage", "mountPath": path, "readOnly": name == "api"}
        assert mount in container_of(objects, name)["volumeMounts"]
    assert "storage" not in [volume["name"] for volume in pod_of(objects, "gateway")["spec"]["volumes"]]
    objects = render(tmp_path, {"storage": {"url": "s3://bucket/tables"}})
    assert settings_in(variables(pod_of(objects, "worker"))).storage.url == "s3://bucket/tables"
    assert "that all pods share" in render(tmp_path, {"storage": {"url": "/tables"}}, code=1)
    assert "set storage.url or storage.claim" in render(tmp_path, {"storage": {}}, code=1)
    assert render(tmp_path, {"storage": {}, "settings": {"storage": {"url": "s3://bucket/tables"}}})


def test_jobs_accept_no_loss_by_default_and_fail_if_they_are_unfinished(tmp_path: Path) -> None:
    objects = render(tmp_path, {"jobs": {"restore": {"args": ["storage", "restore", "s3://backups/fluvial", "--yes"]}}})
    assert [container_of(objects, name)["args"] for name in ("init", "apply")] == [["init"], ["apply"]]
    [rule] = objects["CronJob", "restore"]["spec"]["jobTemplate"]["spec"]["podFailurePolicy"]["rules"]
    assert rule == {"action": "FailJob", "onExitCodes": {"operator": "In", "values": [EXIT_UNFINISHED]}}


def test_gateways_cannot_share_an_mqtt_session(tmp_path: Path) -> None:
    values = {"settings": {"gateway": {"mqtt_url": "mqtt://broker:1883"}}}
    assert "services.gateway.replicas must be 1" in render(tmp_path, values, code=1)
    assert render(tmp_path, values | {"services": {"gateway": {"replicas": 1}}})


@pytest.mark.parametrize(("worker", "tasks"), [({}, 4), ({"replicas": 6}, 6), ({"autoscale": SCALED}, 12)])
def test_only_a_new_installation_gets_a_default_parallelism(worker: Any, tasks: int, tmp_path: Path) -> None:
    values = {"declarations": {"views.sql": ""}, "services": {"worker": worker}}
    for options, expected in (([], [tasks, None]), (["--is-upgrade"], [None, None])):
        objects = render(tmp_path, values, *options)
        settings = [settings_in(variables(pod_of(objects, name))) for name in ("init", "worker")]
        assert [one.worker.parallelism for one in settings] == expected


@pytest.mark.parametrize(("file", "tasks", "pods"), [("views.sql", 3, 3), ("views.py", 3, 12), ("views.py", 20, 20)])
def test_limit_of_workers_follows_the_parallelism(file: str, tasks: int, pods: int, tmp_path: Path) -> None:
    values = {"declarations": {file: "DECLARATION"}, "settings": {"worker": {"parallelism": tasks}}}
    objects = render(tmp_path, values | {"services": {name: {"autoscale": SCALED} for name in ("worker", "sink")}})
    assert [objects["ScaledObject", name]["spec"]["maxReplicaCount"] for name in ("worker", "sink")] == [pods, 12]
    assert settings_in(variables(pod_of(objects, "init"))).worker.parallelism == tasks
    assert f"cannot share {pods}" in render(tmp_path, values | {"services": {"worker": {"replicas": pods + 1}}}, code=1)


def test_chart_rejects_more_consumers_than_partitions(tmp_path: Path) -> None:
    error = render(tmp_path, {"services": {"sink": {"replicas": 13}}}, code=1)
    assert "services.sink.replicas: 13 pods cannot share 12 partitions (settings.kafka.partitions)" in error


def test_systemd_unit_is_valid(tmp_path: Path) -> None:
    analyze = shutil.which("systemd-analyze") or pytest.skip("systemd is not installed")
    text = (ROOT / "deploy" / "systemd" / "fluvial@.service").read_text()
    unit = tmp_path / "fluvial@worker.service"
    unit.write_text(text.replace("/opt/fluvial/bin/fluvial", "/bin/true"))
    done = subprocess.run([analyze, "verify", "--man=no", str(unit)], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")


def test_bill_of_materials_has_all_locked_packages() -> None:
    lock = (ROOT / "requirements.lock").read_text()
    script = [sys.executable, str(ROOT / "deploy" / "sbom.py")]
    done = subprocess.run(script, input=lock, capture_output=True, text=True, check=True)
    listed = json.loads(done.stdout)["components"]
    licences = "".join(path.read_text() for path in (ROOT / "src/fluvial/serving/page/static/vendor").glob("*/LICENSE"))
    vendored = set(re.findall(r"^== (\S+) (\S+) ==$", licences, re.MULTILINE))
    assert {(c["name"], c["version"]) for c in listed if c["purl"].startswith("pkg:npm/")} == vendored
    components = [c for c in listed if c["purl"].startswith("pkg:pypi/")]
    assert [(c["name"], c["version"]) for c in components] == re.findall(r"^([\w.-]+)==([^\s;]+)", lock, re.MULTILINE)
    hashes = [h["content"] for c in components for f in c["externalReferences"] for h in f["hashes"]]
    assert hashes == re.findall(r"sha256:(\w+)", lock)
