"""Checks that Kafka's ACLs let the workers follow a resize. After the switch, they could not return to their former topics."""

import logging
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from confluent_kafka import KafkaError
from confluent_kafka.admin import (
    AclBinding,
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    ResourcePatternType,
    ResourceType,
)

from fluvial.errors import ProvisioningError
from fluvial.plan.graph import Catalog
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.keys import checkpoint_topic
from fluvial.stream_apps.views.routing.positions import router_group
from fluvial.transport.admin import KafkaAdmin, KafkaRequestError, kafka_errors

log = logging.getLogger(__name__)


class _Access(NamedTuple):
    """One operation on one topic or group."""

    operation: AclOperation
    kind: ResourceType
    name: str

    def __str__(self) -> str:
        return f"{self.operation.name.title()} for {self.kind.name.lower()} {self.name}"


def require_worker_permissions(settings: Settings, divided: Catalog, acls: Sequence[AclBinding]) -> None:
    """Raise a `ProvisioningError` if a user whom the ACLs allow to be a worker could not be one in the division of a catalog."""
    group = settings.worker.group
    present_accesses = (
        _Access(AclOperation.READ, ResourceType.GROUP, group),
        _Access(AclOperation.WRITE, ResourceType.TOPIC, settings.kafka.topic(checkpoint_topic(group))),
    )
    for principal in sorted({acl.principal for acl in acls}):
        own_acls = [acl for acl in acls if acl.principal in (principal, "User:*")]
        if not all(_is_allowed(access, own_acls) for access in present_accesses):
            continue
        for access in _list_new_accesses(settings, divided):
            if not _is_allowed(access, own_acls):
                raise ProvisioningError(
                    f"workers could not follow the resize: {principal} lacks the permission {access}",
                    hint="run `fluvial init --rights create`, or grant what `--rights show` lists; then run `fluvial apply` "
                    f"again. If that user runs no workers, remove its permission for group {group}",
                )


def read_acls(admin: KafkaAdmin) -> list[AclBinding]:
    """Return all ACLs; none if Kafka has no authorizer, or does not show them. Blocking."""
    everything = AclBindingFilter(
        ResourceType.ANY, None, ResourcePatternType.ANY, None, None, AclOperation.ANY, AclPermissionType.ANY  # type: ignore[arg-type, unused-ignore]
    )  # fmt: skip
    try:
        with kafka_errors("read Kafka's ACLs"):
            return list(admin.client.describe_acls(everything, request_timeout=admin.timeout_seconds).result())
    except KafkaRequestError as error:
        if error.code != KafkaError.SECURITY_DISABLED:
            log.warning("workers need the permissions that `fluvial init --rights show` lists; %s", error.message)
        return []


def _list_new_accesses(settings: Settings, divided: Catalog) -> Iterator[_Access]:
    for topic in divided.plans_with((), settings.worker.pipelines):
        yield _Access(AclOperation.READ, ResourceType.TOPIC, topic)
        yield _Access(AclOperation.WRITE, ResourceType.TOPIC, topic)
    for table in divided.select_tables(settings.worker.pipelines):
        yield _Access(AclOperation.WRITE, ResourceType.TOPIC, table.topic)
        yield _Access(AclOperation.READ, ResourceType.GROUP, router_group(settings, table))


def _is_allowed(access: _Access, acls: Sequence[AclBinding]) -> bool:
    """The workers' hosts are unknown, so only a denial for all hosts counts."""
    matching_acls = [acl for acl in acls if _applies_to(acl, access)]
    is_denied = any(acl.permission_type == AclPermissionType.DENY and acl.host == "*" for acl in matching_acls)
    return not is_denied and any(acl.permission_type == AclPermissionType.ALLOW for acl in matching_acls)


def _applies_to(acl: AclBinding, access: _Access) -> bool:
    if acl.restype != access.kind or acl.operation not in (access.operation, AclOperation.ALL):
        return False
    if acl.resource_pattern_type == ResourcePatternType.PREFIXED:
        return access.name.startswith(acl.name)
    return acl.name in (access.name, "*")
