"""The checks of `fluvial doctor` for this machine: package versions, free disk space, and API keys that expire soon."""

import re
import shutil
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime, timedelta
from importlib.metadata import PackageNotFoundError, requires, version
from pathlib import Path

from fluvial.base.web.keys import KeyFile
from fluvial.operations.doctor.advice import Advice
from fluvial.settings import Settings

# How long before their expiry API keys are reported.
EXPIRY_DAYS = 14

FREE_SHARE, FREE_BYTES = 0.1, 5 << 30
# Private APIs of Faust and of the driver are used, so other versions of them are untested.
_PINNED = re.compile(r"^([A-Za-z0-9._-]+)(?:\[[^\]]*\])?==([0-9.]+)")


def check_packages(declared: Iterable[str] | None = None) -> list[Advice]:
    """Return the pinned packages whose installed version is not the tested one."""
    findings = []
    for line in requires("fluvial") or [] if declared is None else declared:
        pinned = _PINNED.match(line)
        if pinned is None or "extra ==" in line:
            continue
        name, pinned_version = pinned.groups()
        try:
            installed = version(name)
        except PackageNotFoundError:
            installed = "missing"
        if installed != pinned_version:
            findings.append(
                Advice("error", "versions", f"{name} is {installed}, tested with {pinned_version}",
                       "fluvial uses its private API, which may differ", f"pip install {name}=={pinned_version}")
            )  # fmt: skip
    return findings or [Advice("ok", "versions", f"fluvial {version('fluvial')}, pinned packages as tested")]


def check_disk(directory: Path) -> Iterator[Advice]:
    """Check the free space on the local cluster's disk."""
    if not directory.exists():
        return
    usage = shutil.disk_usage(directory)
    message = f"{usage.free / 2**30:.1f} GiB of {usage.total / 2**30:.0f} free at {directory}"
    if usage.free < min(FREE_BYTES, FREE_SHARE * usage.total):
        yield Advice(
            "error" if usage.free < FREE_BYTES / 10 else "warning", "disk", message,
            "Kafka stops when its disk is full, and Cassandra needs space for compaction",
            "free disk space, reduce kafka.retention_hours, or run `fluvial down --delete`",
        )  # fmt: skip
    else:
        yield Advice("ok", "disk", message)


def check_keys(settings: Settings) -> Iterator[Advice]:
    """Return the API keys that expire soon.

    Raises:
        ApiKeyError: a key file cannot be read.
    """
    soon = datetime.now(UTC) + timedelta(days=EXPIRY_DAYS)
    for file in dict.fromkeys((settings.gateway.keys_file, settings.api.keys_file)):
        for key in KeyFile(file).all():
            if key.valid and key.expires and datetime.fromisoformat(key.expires) < soon:
                yield Advice(
                    "warning", "keys", f"the API key {key.name} expires on {key.expires[:10]}", "its clients will be rejected",
                    f"fluvial keys revoke {key.name}, then create a new key",
                )  # fmt: skip
