"""A real kube-apiserver with etcd on loopback, without controllers or nodes."""

import json
import os
import secrets
import shutil
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from support.ports import PORTS
from support.waiting import until

PROGRAMS = ("etcd", "kube-apiserver", "kubectl", "helm")
NAMESPACE = "analytics"


@dataclass(frozen=True)
class ControlPlane:
    """``environment`` makes kubectl and helm use this server and `NAMESPACE`."""

    environment: Mapping[str, str]

    def kubectl(self, *arguments: str, stdin: str = "") -> str:
        command = ["kubectl", *arguments]
        done = subprocess.run(command, input=stdin, env=self.environment, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def get(self, *arguments: str) -> Any:
        """Return an object or a list; None if it does not exist."""
        return json.loads(self.kubectl("get", *arguments, "--ignore-not-found", "--output=json") or "null")

    def is_ready(self) -> bool:
        command = ["kubectl", "get", "--raw=/readyz"]
        return subprocess.run(command, env=self.environment, capture_output=True, check=False).returncode == 0


def missing_programs() -> list[str]:
    """Return the programs that are needed and not installed."""
    return [program for program in PROGRAMS if shutil.which(program) is None]


def service_variables(service: Mapping[str, Any]) -> dict[str, str]:
    """Return the variables that a kubelet adds to pods for a Service."""
    address, ports = service["spec"]["clusterIP"], service["spec"]["ports"]
    if address == "None":
        return {}
    variables = {
        "SERVICE_HOST": address,
        "SERVICE_PORT": ports[0]["port"],
        "PORT": f"tcp://{address}:{ports[0]['port']}",
    }
    for port in ports:
        number = port["port"]
        variables |= {
            f"SERVICE_PORT_{port['name']}": number,
            f"PORT_{number}_TCP": f"tcp://{address}:{number}",
            f"PORT_{number}_TCP_PROTO": "tcp",
            f"PORT_{number}_TCP_PORT": number,
            f"PORT_{number}_TCP_ADDR": address,
        }
    prefix = service["metadata"]["name"]
    return {f"{prefix}_{name}".upper().replace("-", "_"): str(value) for name, value in variables.items()}


@contextmanager
def control_plane(folder: Path) -> Iterator[ControlPlane]:
    """Run the servers. The namespace admits only pods that meet the Pod Security Standard `restricted`."""
    etcd, peers = (f"http://127.0.0.1:{PORTS.pick()}" for _ in range(2))
    port, token = PORTS.pick(), secrets.token_hex(16)
    (folder / "tokens.csv").write_text(f"{token},admin,1,system:masters\n")
    (folder / "accounts.key").write_bytes(
        rsa.generate_private_key(65537, 2048).private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
    )
    commands = {
        "etcd": {
            "data-dir": folder / "etcd",
            "listen-client-urls": etcd,
            "advertise-client-urls": etcd,
            "listen-peer-urls": peers,
            "initial-advertise-peer-urls": peers,
            "initial-cluster": f"default={peers}",
        },
        "kube-apiserver": {
            "etcd-servers": etcd,
            "bind-address": "127.0.0.1",
            "advertise-address": "127.0.0.1",
            "endpoint-reconciler-type": "none",
            "secure-port": port,
            "cert-dir": folder,
            "token-auth-file": folder / "tokens.csv",
            "authorization-mode": "RBAC",
            "service-account-issuer": f"https://127.0.0.1:{port}",
            "service-account-key-file": folder / "accounts.key",
            "service-account-signing-key-file": folder / "accounts.key",
            "service-cluster-ip-range": "192.0.2.0/24",  # for documentation: nothing connects to these addresses
        },
    }
    cluster = {"server": f"https://127.0.0.1:{port}", "certificate-authority": str(folder / "apiserver.crt")}
    configuration = {
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "test",
        "clusters": [{"name": "test", "cluster": cluster}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test", "namespace": NAMESPACE}}],
    }
    (folder / "kubeconfig").write_text(json.dumps(configuration))
    (folder / "kubeconfig").chmod(0o600)
    plane = ControlPlane({"PATH": os.environ["PATH"], "HOME": str(folder), "KUBECONFIG": str(folder / "kubeconfig")})
    with ExitStack() as stack:
        servers = []
        for program, options in commands.items():
            log = stack.enter_context((folder / f"{program}.log").open("w"))
            command = [program, *(f"--{name}={value}" for name, value in options.items())]
            servers.append(stack.enter_context(subprocess.Popen(command, stdout=log, stderr=log)))
            stack.callback(servers[-1].kill)

        def is_ready() -> bool:
            assert all(server.poll() is None for server in servers), f"a server has ended: see the logs in {folder}"
            return plane.is_ready()

        until(is_ready, 300, "kube-apiserver is ready")
        plane.kubectl("create", "namespace", NAMESPACE)
        plane.kubectl("label", "namespace", NAMESPACE, "pod-security.kubernetes.io/enforce=restricted")
        plane.kubectl("create", "serviceaccount", "default")
        yield plane
