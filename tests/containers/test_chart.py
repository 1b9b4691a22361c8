"""Install and upgrade the chart with a real API server, and run the pods that it describes."""

import json
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka.admin import AdminClient

from fluvial.settings import Settings
from support.container_engine import IMAGE, ROOT, Engine
from support.kubernetes import ControlPlane, control_plane, missing_programs
from support.office import KEY_OPTIONS, SERVICES, Office, office_on
from support.pods import Pod, start_pod
from support.ports import PORTS
from support.programs import FLUVIAL
from support.waiting import until

pytestmark = pytest.mark.skipif(bool(missing_programs()), reason=f"not installed: {', '.join(missing_programs())}")


@dataclass
class Release:
    """The release `fluvial`, with one pod of each service."""

    plane: ControlPlane
    engine: Engine
    office: Office
    values: dict[str, Any]
    key: str
    pods: dict[str, Pod] = field(default_factory=dict)

    def run_helm(self, command: str) -> None:
        """Install or upgrade it. Helm waits for the job `init`, which is run here."""
        values = self.office.folder.parent / "values.json"
        values.write_text(json.dumps(self.values))
        names = ("office.py", "office.Reading.avsc", "views.sql")
        files = {name.replace(".", r"\."): self.office.folder / name for name in names}
        arguments = ["helm", command, "fluvial", str(ROOT / "deploy/helm"), f"--values={values}", "--timeout=15m"]
        arguments += [f"--set-file=declarations.{name}={path}" for name, path in files.items()]
        with subprocess.Popen(arguments, env=self.plane.environment, stderr=subprocess.PIPE, text=True) as helm:
            try:
                job = until(lambda: self._new_job(helm), 300, "helm has created the job")
                init = start_pod(self.plane, self.engine, job).container
                assert init.wait() == 0, init.logs()
                self._complete_job()
                assert helm.wait(300) == 0, helm.stderr.read()
            finally:
                helm.kill()

    def _new_job(self, helm: subprocess.Popen[str]) -> Any:
        assert helm.poll() is None, helm.stderr.read()
        job = self.plane.get("job", "fluvial-init")
        return job if job and not job["status"] else None

    def _complete_job(self) -> None:
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        conditions = [{"type": kind, "status": "True"} for kind in ("SuccessCriteriaMet", "Complete")]
        status = {"status": {"startTime": now, "completionTime": now, "succeeded": 1, "conditions": conditions}}
        self.plane.kubectl(
            "patch", "job/fluvial-init", "--subresource=status", "--type=merge", "-p", json.dumps(status)
        )

    def workloads(self) -> dict[str, Any]:
        items = self.plane.get("deployments,statefulsets")["items"]
        return {item["metadata"]["name"].removeprefix("fluvial-"): item for item in items}

    def replace_pods(self) -> None:
        for service, workload in self.workloads().items():
            if service in self.pods:
                assert self.pods[service].terminate() == 0, self.pods[service].container.logs()
            self.pods[service] = start_pod(self.plane, self.engine, workload)
        for pod in self.pods.values():
            pod.wait_until_ready()

    def send_and_read(self, number: int) -> None:
        variables = {name.upper(): f"http://127.0.0.1:{self.pods[name].port('http')}" for name in ("gateway", "api")}
        variables |= {"BROKERS": self.values["settings"]["kafka"]["brokers"], "KEY": self.key}
        self.office.run_traffic(self.engine, ["--network=host"], variables, "round", str(number))


def _values(office: Office, servers: Settings) -> dict[str, Any]:
    """Return the values for these servers. All pods share the loopback address, so each one gets other ports."""
    settings = office.settings(servers) | {
        "watch": {"host": "127.0.0.1"},
        "gateway": {"http_url": f"http://127.0.0.1:{PORTS.pick()}", "grpc_target": f"127.0.0.1:{PORTS.pick()}"},
        "api": {"url": f"http://127.0.0.1:{PORTS.pick()}", "mysql_url": f"mysql://127.0.0.1:{PORTS.pick()}"},
    }
    services = {name: {"replicas": 1, "settings": {"watch": {"port": PORTS.pick()}}} for name in SERVICES}
    return {"image": IMAGE, "storage": {"claim": "tables"}, "settings": settings, "services": services}


def _create_files_secret(plane: ControlPlane, folder: Path) -> str:
    """Create the Secret as docs/deployment.md describes, and return the API key."""
    command = [FLUVIAL, "keys", "add", "office", *KEY_OPTIONS]
    key = subprocess.check_output(command, cwd=folder, text=True).strip()
    (folder / "fluvial-pseudonyms.keys").write_text(f"a {'5' * 64}\n")
    files = [f"--from-file={folder / name}" for name in ("fluvial-keys.json", "fluvial-pseudonyms.keys")]
    plane.kubectl("create", "secret", "generic", "fluvial-files", *files)
    return key


@pytest.fixture(scope="module")
def release(engine: Engine, cluster_settings: Settings, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Release]:
    folder = tmp_path_factory.mktemp("chart")
    with control_plane(folder) as plane, office_on(cluster_settings, engine, folder) as office:
        release = Release(plane, engine, office, _values(office, cluster_settings), _create_files_secret(plane, folder))
        release.run_helm("install")
        release.replace_pods()
        yield release


def test_installed_pods_process_events(release: Release) -> None:
    assert set(release.pods) == set(SERVICES)
    release.send_and_read(1)
    assert release.pods["worker"].container.execute("ls", "/cache").startswith("fluvial-views-")
    assert [file for pod in release.pods.values() for file in pod.container.compiled_files()] == []


def test_autoscalers_watch_groups_that_have_offsets(release: Release, tmp_path: Path) -> None:
    (tmp_path / "values.json").write_text(json.dumps(release.values))
    options = [f"--set=services.{service}.autoscale.enabled=true" for service in ("worker", "sink")]
    command = ["helm", "template", str(ROOT / "deploy/helm"), f"--values={tmp_path / 'values.json'}", *options]
    lines = subprocess.check_output([*command, "--kube-version=1.34.0"], text=True).splitlines()
    groups = [json.loads(line.partition(":")[2]) for line in lines if "consumerGroup:" in line]
    assert len(groups) == 2
    admin = AdminClient({"bootstrap.servers": release.values["settings"]["kafka"]["brokers"]})
    for group in groups:
        until(lambda group=group: _committed_partitions(admin, group), 120, f"{group} has committed offsets")


def _committed_partitions(admin: AdminClient, group: str) -> list[Any]:
    from confluent_kafka import ConsumerGroupTopicPartitions

    return admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(group)])[group].result().topic_partitions


def test_upgrade_applies_a_changed_declaration_and_keeps_the_cursor_secret(release: Release) -> None:
    secret, before = release.plane.get("secret", "fluvial-cursors")["data"], release.workloads()
    declaration = release.office.folder / "office.py"
    declaration.write_text(
        declaration.read_text().replace('"peak": Max("value")', '"peak": Max("value"), "total": Sum("value")')
    )
    release.values["init"] = {"args": ["apply", "--no-wait", "--yes"]}

    release.run_helm("upgrade")

    assert release.plane.get("secret", "fluvial-cursors")["data"] == secret
    for service, workload in release.workloads().items():
        assert workload["spec"]["template"] != before[service]["spec"]["template"], f"{service} would keep its pods"
    release.replace_pods()
    release.send_and_read(2)
    worker = release.pods["worker"].container
    worker.execute("fluvial", "apply", "--yes")
    query = "query", "room_minute", "room-1-a", "--from=-1h", "--columns=total", "--format=csv"
    assert worker.execute("fluvial", *query).split()[-1].split(",")[-1] in ("190", "190.0")
