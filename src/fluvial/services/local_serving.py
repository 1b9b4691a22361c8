"""``fluvial run --serve``: runs `fluvial run`, the gateway and the API together, on loopback addresses only.

This module chooses free ports and a temporary API key, and starts the three commands under a supervisor. They stay separate
processes, so each follows `fluvial apply` and restarts itself as it does when it runs alone.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from urllib.parse import urlsplit

import httpx

from fluvial.base.process_share import SHARE_VARIABLE, ProcessShare
from fluvial.base.web.keys import digest_key, generate_key
from fluvial.base.web.loopback import is_loopback
from fluvial.errors import SettingsError
from fluvial.processes import is_free
from fluvial.services.processes import ChildProcess, Supervisor, build_command
from fluvial.settings import Settings

READY_POLL_SECONDS = 0.2
# The defaults of `max_connections` are meant for fleets of devices, and need more open files than some machines allow.
LOCAL_CONNECTIONS = 1_000
_SEPARATE_COMMANDS = "or run `fluvial run`, `fluvial gateway` and `fluvial api` separately"


@dataclass(frozen=True, slots=True)
class LocalAccess:
    """How clients reach the services. The gateway's ``key`` is stored nowhere; it is None if the gateway needs none."""

    gateway_url: str
    grpc_target: str
    api_url: str
    key: str | None


def choose_access(settings: Settings) -> LocalAccess:
    """Return the configured addresses, and a new key. Instead of a default port that is in use, take the next free one.

    Raises:
        SettingsError: the settings are meant for other machines, or a configured port is in use.
    """
    for name in ("gateway", "api"):
        if getattr(settings, name).tls_cert is not None:
            raise SettingsError(
                f"--serve has no TLS, but {name}.tls_cert is set", hint=f"unset it, {_SEPARATE_COMMANDS}"
            )
    if settings.api.mysql_url is not None:
        _require_loopback("api.mysql_url", settings.api.mysql_url)
    chosen_ports: set[int] = set()

    def choose(section_name: str, field: str) -> str:
        section = getattr(settings, section_name)
        address: str = getattr(section, field)
        name = f"{section_name}.{field}"
        host, port = _require_loopback(name, address)
        free_port = next(_list_free_ports(host, port, chosen_ports))
        if free_port != port and address != type(section).model_fields[field].default:
            raise SettingsError(
                f"{name} is {address}, which is in use", hint="stop what uses it, or choose another port"
            )
        chosen_ports.add(free_port)
        return address.replace(f":{port}", f":{free_port}")

    grpc_target = choose("gateway", "grpc_target")
    key = generate_key() if settings.gateway.auth == "keys" else None
    return LocalAccess(choose("gateway", "http_url"), grpc_target, choose("api", "url"), key)


def choose_api_auth(settings: Settings) -> str:
    """Return the value of ``api.auth``: "none" unless the user has set it, so that a first trial needs no API key."""
    return settings.api.auth if "auth" in settings.api.model_fields_set else "none"


def _require_loopback(name: str, address: str) -> tuple[str, int]:
    """Return the host and the port of a URL or of ``host:port``."""
    with suppress(ValueError):
        parts = urlsplit(address if "://" in address else f"//{address}")
        if parts.hostname and parts.port and is_loopback(parts.hostname):
            return parts.hostname, parts.port
    raise SettingsError(
        f"--serve is only for this machine, but {name} is {address}",
        hint=f"use 127.0.0.1 and a port, {_SEPARATE_COMMANDS}",
    )


def _list_free_ports(host: str, first_port: int, excluded: set[int]) -> Iterator[int]:
    is_ipv6 = ":" in host  # which `is_free` cannot check, so the service itself reports a port in use
    return (port for port in count(first_port) if port not in excluded and (is_ipv6 or is_free(port, [host])))


def serve_locally(
    settings: Settings, run_arguments: Sequence[str], access: LocalAccess, announce: Callable[[], None]
) -> None:
    """Run the services until a signal. Call ``announce`` when all have started.

    Raises:
        ProcessError: one of them has failed.
    """
    variables = {SHARE_VARIABLE: ProcessShare().encode(), "FLUVIAL_LOG_LEVEL": settings.log_level}
    for name in ("gateway", "api"):
        if "max_connections" not in getattr(settings, name).model_fields_set:
            variables[f"FLUVIAL_{name.upper()}__MAX_CONNECTIONS"] = str(LOCAL_CONNECTIONS)
    variables["FLUVIAL_WATCH__PORT"] = str(settings.watch.port or 0)
    if settings.watch.port is None:
        variables["FLUVIAL_WATCH__HOST"] = "127.0.0.1"
    gateway_arguments = ["gateway", f"--http={access.gateway_url}", f"--grpc={access.grpc_target}"]
    if access.key is not None:
        gateway_arguments.append(f"--key-digest={digest_key(access.key)}")
    api_arguments = ["api", f"--url={access.api_url}", f"--auth={choose_api_auth(settings)}"]
    commands = (run_arguments, gateway_arguments, api_arguments)
    supervisor = Supervisor([ChildProcess(f"`fluvial {one[0]}`", build_command(one), variables) for one in commands])

    async def announce_when_ready() -> None:
        # `run` reports its port once it has compiled its code. Its readiness would also depend on the data.
        while not supervisor.ports[0]:  # noqa: ASYNC110 — there is no event
            await asyncio.sleep(READY_POLL_SECONDS)
        await _wait_until_ready(access.gateway_url)
        await _wait_until_ready(access.api_url)
        announce()

    async def supervise() -> None:
        announcing = asyncio.create_task(announce_when_ready())
        await supervisor.run()
        announcing.cancel()
        with suppress(asyncio.CancelledError):
            await announcing

    asyncio.run(supervise())
    supervisor.raise_failure()


async def _wait_until_ready(url: str) -> None:
    async with httpx.AsyncClient(trust_env=False) as client:
        while True:
            with suppress(httpx.TransportError):
                if (await client.get(f"{url.rstrip('/')}/healthz")).is_success:
                    return
            await asyncio.sleep(READY_POLL_SECONDS)
