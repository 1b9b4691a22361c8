"""Merges the settings from the local cluster, fluvial.toml, the environment and the command line, and validates them.

Later sources in this list override earlier ones. The addresses of the local cluster are in its file ``cluster.json``.
"""

import json
import os
import re
import tomllib
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from fluvial.errors import SettingsError
from fluvial.paths import local_path
from fluvial.settings.cluster_identity import require_own_servers
from fluvial.settings.servers import KafkaSettings
from fluvial.settings.services import Settings

ENV_PREFIX = "FLUVIAL_"
CLUSTER_FILE = "cluster.json"
# Next to the cluster's file: the value of worker.declarations from `fluvial up FILE`. Unlike the addresses, it outlives `fluvial
# down`.
DECLARATIONS_FILE = "declarations.txt"
# Next to the cluster's file: the default of storage.url. The path is not stored, so that it follows a folder that is moved.
STORAGE_FOLDER = "storage"
# Variables of tools in this repository, not settings of a service.
NOT_SETTINGS = {
    "FLUVIAL_CACHE_DIR",
    "FLUVIAL_CLUSTER_DIR",
    "FLUVIAL_CONFIG",
    "FLUVIAL_FAILPOINTS",
    "FLUVIAL_FEED_TOKEN",
    "FLUVIAL_JAVA",
    "FLUVIAL_KEY",
    "FLUVIAL_PROCESS_SHARE",
    "FLUVIAL_TEST_CLUSTER_DIR",
    "FLUVIAL_TEST_DATA",
    "FLUVIAL_TEST_SERVERS",
}
# Followed by NAME__VARIABLE: a variable for some URLs of an object store; see `fluvial.base.archive.profiles`.
PROFILE_PREFIX = "FLUVIAL_STORE_"
# Kubernetes describes each Service of a namespace to all its pods, in variables that begin with the Service's name.
_SERVICE_VARIABLE_ENDS = r"_(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT|PORT_\d+_(TCP|UDP|SCTP)(_PROTO|_PORT|_ADDR)?)"


def cluster_dir() -> Path:
    """Return the local cluster's directory: FLUVIAL_CLUSTER_DIR, or ``.fluvial`` in the current folder.

    Raises:
        NotLocalError: FLUVIAL_CLUSTER_DIR is a URL.
    """
    return local_path(os.environ.get("FLUVIAL_CLUSTER_DIR", ".fluvial"), "FLUVIAL_CLUSTER_DIR")


def local_storage(directory: Path) -> dict[str, str]:
    """Return the section ``storage`` for the local cluster in a directory."""
    return {"url": str(directory.absolute() / STORAGE_FOLDER)}


def load_settings(
    flags: Mapping[str, Any] | None = None,
    *,
    environ: Mapping[str, str] | None = None,
    config_file: Path | None = None,
    cluster_file: Path | None = None,
) -> Settings:
    """Return the merged settings (see `merge_settings`), after checking that no foreign server has a local cluster's address.

    Raises:
        SettingsError: a name is unknown or a value invalid; the message names the source.
        ClusterError: another process has taken an address of the local cluster.
    """
    settings = merge_settings(flags, environ=environ, config_file=config_file, cluster_file=cluster_file)
    require_own_servers(settings, cluster_file or cluster_dir() / CLUSTER_FILE)
    return settings


def merge_settings(
    flags: Mapping[str, Any] | None = None,
    *,
    environ: Mapping[str, str] | None = None,
    config_file: Path | None = None,
    cluster_file: Path | None = None,
) -> Settings:
    """Merge all sources of settings and validate the result.

    ``flags`` are dotted names (``{"kafka.brokers": "…"}``; None values are ignored). ``config_file`` defaults to
    FLUVIAL_CONFIG or ``./fluvial.toml`` when that exists, ``cluster_file`` to the running local cluster's.

    Raises:
        SettingsError: a name is unknown or a value invalid; the message names the source.
    """
    environ = os.environ if environ is None else environ
    if config_file is None:
        named = environ.get("FLUVIAL_CONFIG")
        config_file = Path(named) if named else Path("fluvial.toml")
        if named and not config_file.exists():
            raise SettingsError(f"FLUVIAL_CONFIG names {named}, which does not exist", hint="correct or unset it")
    cluster_file = cluster_file or cluster_dir() / CLUSTER_FILE
    local_settings = _cluster_settings(cluster_file) if cluster_file.exists() else {}
    sources = [(str(cluster_file), local_settings)]
    declarations_file = cluster_file.with_name(DECLARATIONS_FILE)
    if declarations_file.exists():
        declarations = declarations_file.read_text(encoding="utf-8").strip()
        sources.append((str(declarations_file), {"worker": {"declarations": declarations}}))
    if config_file.exists():
        try:
            sources.append((str(config_file), tomllib.loads(config_file.read_text())))
        except tomllib.TOMLDecodeError as e:
            raise SettingsError(f"{config_file}: {e}", hint="fix the TOML syntax") from None
    sources.append(("the environment", _nest(_environment_settings(environ))))
    sources.append(("the command line", _nest({k: v for k, v in (flags or {}).items() if v is not None})))
    settings = _validate(sources)
    if local_settings.get("kafka", {}).get("brokers") == settings.kafka.brokers:
        local_settings["storage"] = local_storage(cluster_file.parent)
        settings = _validate(sources)
    local_node = local_settings.get("cassandra", {})
    is_local = all(local_node.get(name) == getattr(settings.cassandra, name) for name in ("contact_points", "port"))
    if local_node.get("bulk_load") and not is_local:
        # Only its operator can allow sinks to use the storage port of another cluster.
        del local_node["bulk_load"]
        return _validate(sources)
    return settings


def _environment_settings(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the settings among the variables, by dotted name. Variables that Kubernetes adds for a Service are ignored."""
    names = [name for name in environ if name.startswith(ENV_PREFIX) and name not in NOT_SETTINGS]
    names = [name for name in names if not re.fullmatch(rf"{PROFILE_PREFIX}\w+__\w+", name)]
    services = [name.removesuffix("_SERVICE_HOST") for name in names if name.endswith("_SERVICE_HOST")]
    return {
        name.removeprefix(ENV_PREFIX).lower().replace("__", "."): environ[name]
        for name in names
        if not any(re.fullmatch(re.escape(service) + _SERVICE_VARIABLE_ENDS, name) for service in services)
    }


def settings_from(*given: Settings | Mapping[str, Any]) -> Settings:
    """Return settings without reading the environment or files. Names are dotted or nested; later values replace earlier ones.

    Raises:
        SettingsError: a name is unknown or a value invalid.
    """
    merged: dict[str, Any] = {}
    for values in given:
        if not isinstance(values, Settings | Mapping):
            raise SettingsError(
                f"the settings are a {type(values).__name__}",
                hint='give a dict, such as {"kafka.brokers": "host:9092"}',
            )
        items = values.model_dump(exclude_unset=True) if isinstance(values, Settings) else values
        for name, value in items.items():
            _merge(merged, _nest({name: value}))
    settings = _validate([("the given settings", merged)])
    complete = [values for values in given if isinstance(values, Settings)]
    return settings.with_clients(complete[-1].clients) if complete else settings


def _validate(sources: Iterable[tuple[str, Mapping[str, Any]]]) -> Settings:
    """Merge named sources in their order, and add the prefixes of Kafka."""
    merged: dict[str, Any] = {}
    for name, values in sources:
        _merge(merged, values)
        try:
            settings = Settings.model_validate(merged)
        except ValidationError as e:
            problem = e.errors()[0]
            # A third part would name the alternative of a union.
            where = ".".join(str(x) for x in problem["loc"][:2])
            if problem["type"] == "extra_forbidden":
                raise SettingsError(
                    f"unknown setting {where!r} in {name}", hint="`fluvial config` lists all settings"
                ) from None
            raise SettingsError(
                f"setting {where!r} in {name}: {problem['msg'].removeprefix('Value error, ')}",
                hint="`fluvial config` shows the defaults",
            ) from None
    private = {
        n: _with_full_topics(getattr(settings.gateway, n), settings.kafka) for n in ("pseudonyms", "dropped_fields")
    }
    return settings.model_copy(
        update={
            name: section.model_copy(update={"group": settings.kafka.id(section.group)})
            for name, section in (("worker", settings.worker), ("sink", settings.sink), ("alerts", settings.alerts))
        }
        | {"gateway": settings.gateway.model_copy(update=private)}
    )


def _with_full_topics(fields: str, kafka: KafkaSettings) -> str:
    """Add the prefix of topics to a setting of the form ``topic:field, …``."""
    return ",".join(kafka.topic(f.strip()) for f in fields.split(",") if f.strip()) if kafka.topic_prefix else fields


def _cluster_settings(path: Path) -> dict[str, Any]:
    data = json.loads(path.read_text())
    settings = data.get("settings", {})
    return dict(settings)


def _nest(flat: Mapping[str, Any]) -> dict[str, Any]:
    out: dict[str, Any] = {}
    for name, value in flat.items():
        *sections, leaf = name.split(".")
        at = out
        for s in sections:
            at = at.setdefault(s, {})
        at[leaf] = value
    return out


def _merge(into: dict[str, Any], values: Mapping[str, Any]) -> None:
    for k, v in values.items():
        if isinstance(v, Mapping) and isinstance(into.get(k), dict):
            _merge(into[k], v)
        else:
            into[k] = dict(v) if isinstance(v, Mapping) else v
