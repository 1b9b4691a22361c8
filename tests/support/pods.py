"""Start the pods of workloads as containers, as controllers and a kubelet would, but on the host's network."""

import base64
import json
import socket
import ssl
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from typing import Any

import httpx

from support.container_engine import Container, Engine
from support.kubernetes import ControlPlane, service_variables


@dataclass(frozen=True)
class Pod:
    """A started pod, with its specification as the API server has admitted it."""

    spec: Mapping[str, Any]
    container: Container

    def port(self, name: str) -> int:
        return next(port["containerPort"] for port in self.spec["containers"][0]["ports"] if port["name"] == name)

    def passes(self, probe_name: str) -> bool:
        """Run a probe once. Like a kubelet, it has no client certificate and does not verify the server's."""
        probe = self.spec["containers"][0][probe_name]
        try:
            if "tcpSocket" in probe:
                socket.create_connection(("127.0.0.1", self.port(probe["tcpSocket"]["port"]))).close()
                return True
            request = probe["httpGet"]
            url = f"{request['scheme'].lower()}://127.0.0.1:{self.port(request['port'])}{request['path']}"
            return httpx.get(url, verify=False, timeout=probe["timeoutSeconds"]).is_success
        except OSError, ssl.SSLError, httpx.TransportError:
            return False

    def wait_until_ready(self) -> None:
        for probe in ("startupProbe", "readinessProbe", "livenessProbe"):
            self.container.wait_until(lambda probe=probe: self.passes(probe), f"passes its {probe}")

    def terminate(self) -> int:
        """Run its preStop hook, stop it, and return the exit code."""
        if hook := self.spec["containers"][0].get("lifecycle"):
            self.container.execute(*hook["preStop"]["exec"]["command"])
        return self.container.stop(self.spec["terminationGracePeriodSeconds"])


def start_pod(plane: ControlPlane, engine: Engine, workload: Mapping[str, Any]) -> Pod:
    """Start one pod of a Job, Deployment or StatefulSet."""
    template, name = workload["spec"]["template"], f"{workload['metadata']['name']}-0"
    manifest = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": template["spec"]}
    admitted = plane.kubectl("create", "--dry-run=server", "--output=json", "--filename=-", stdin=json.dumps(manifest))
    spec = json.loads(admitted)["spec"]
    [container] = spec["containers"]
    options = ["--network=host", *_security_options(spec), *_volume_options(plane, engine, spec)]
    if limit := container["resources"].get("limits", {}).get("memory"):
        options.append(f"--memory={limit.removesuffix('i')}")
    variables = _variables(plane, name, spec)
    return Pod(spec, engine.start(name, options, variables, container["image"], *container["args"]))


def _security_options(spec: Mapping[str, Any]) -> list[str]:
    pod, container = spec["securityContext"], spec["containers"][0]["securityContext"]
    options = [f"--user={pod['runAsUser']}", f"--group-add={pod['fsGroup']}"]
    options += [f"--cap-drop={capability}" for capability in container["capabilities"]["drop"]]
    options += ["--read-only"] if container["readOnlyRootFilesystem"] else []
    options += [] if container["allowPrivilegeEscalation"] else ["--security-opt=no-new-privileges"]
    return options + (["--init"] if spec.get("shareProcessNamespace") else [])


def _volume_options(plane: ControlPlane, engine: Engine, spec: Mapping[str, Any]) -> list[str]:
    volumes, options = {volume["name"]: volume for volume in spec["volumes"]}, engine.no_implicit_volumes()
    for mount in spec["containers"][0]["volumeMounts"]:
        volume = volumes[mount["name"]]
        if "emptyDir" in volume:
            options.append(f"--volume={engine.empty_volume()}:{mount['mountPath']}:nocopy")
            continue
        if claim := volume.get("persistentVolumeClaim"):
            name = _provision_claim(engine, claim["claimName"])
            options.append(f"--volume={name}:{mount['mountPath']}:nocopy{',ro' * mount.get('readOnly', False)}")
            continue
        if source := volume.get("secret"):
            files = _secret(plane, source["secretName"])
        else:
            source = volume["configMap"]
            files = {file: text.encode() for file, text in plane.get("configmap", source["name"])["data"].items()}
        name = engine.volume(files, source["defaultMode"], spec["securityContext"]["fsGroup"])
        options.append(f"--volume={name}:{mount['mountPath']}:ro")
    return options


@cache
def _provision_claim(engine: Engine, claim: str) -> str:
    """Return the volume that all pods with this claim share."""
    return engine.empty_volume()


def _variables(plane: ControlPlane, name: str, spec: Mapping[str, Any]) -> dict[str, str]:
    services = [plane.get("service", "kubernetes", "--namespace=default")]
    if spec["enableServiceLinks"]:
        services += plane.get("services")["items"]
    variables = {variable: value for service in services for variable, value in service_variables(service).items()}
    [container] = spec["containers"]
    for source in container.get("envFrom", ()):
        variables |= {key: value.decode() for key, value in _secret(plane, source["secretRef"]["name"]).items()}
    for entry in container["env"]:
        field = entry.get("valueFrom", {}).get("fieldRef", {}).get("fieldPath")
        variables[entry["name"]] = {None: entry.get("value", ""), "metadata.name": name}[field]
    return variables


def _secret(plane: ControlPlane, name: str) -> dict[str, bytes]:
    secret = plane.get("secret", name)
    assert secret is not None, f"the Secret {name} does not exist, so the pod would not start"
    return {key: base64.b64decode(value) for key, value in secret["data"].items()}
