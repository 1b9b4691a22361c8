"""Compares Kafka's ACLs with what the services need, so that commands can report a missing permission before it stops a service.

fluvial does not record which Kafka user ("principal") runs which service. So a principal counts as a worker if it may join the
workers' group and write their checkpoints, and as a sink if it may join the sinks' group.
"""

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

from fluvial.base.transport.admin import KafkaAdmin, KafkaRequestError, kafka_errors
from fluvial.deployment.provision.rights import list_bindings, service_rights
from fluvial.errors import ProvisioningError
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.keys import checkpoint_topic
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.routing.positions import router_group

log = logging.getLogger(__name__)

# Kafka also allows each of these operations to a user who is allowed one of the others.
_IMPLIED_BY = {
    AclOperation.DESCRIBE: (AclOperation.READ, AclOperation.WRITE, AclOperation.DELETE, AclOperation.ALTER),
    AclOperation.DESCRIBE_CONFIGS: (AclOperation.ALTER_CONFIGS,),
}


class MissingPermission(NamedTuple):
    """What the user of a service lacks, in Kafka or Cassandra."""

    service: str
    user: str
    permission: str


class _Access(NamedTuple):
    """One operation on one topic or group."""

    operation: AclOperation
    kind: ResourceType
    name: str

    def __str__(self) -> str:
        operation = self.operation.name.title().replace("_", "")
        return f"{operation} for {self.kind.name.lower()} {self.name}"


def require_worker_permissions(settings: Settings, divided: Catalog, acls: Sequence[AclBinding]) -> None:
    """Raise a `ProvisioningError` if a worker's user could not use the topics and groups of ``divided``, the resized catalog.

    A resize checks this first, because after its switch, workers could not return to their previous topics.
    """
    group = settings.worker.group
    for principal in _find_workers(settings, acls):
        own_acls = _select_acls(principal, acls)
        for access in _list_new_accesses(settings, divided):
            if not _is_allowed(access, own_acls):
                raise ProvisioningError(
                    f"workers could not follow the resize: {principal} lacks the permission {access}",
                    hint="run `fluvial init --rights create`, or grant what `--rights show` lists; then run `fluvial apply` "
                    f"again. If that user runs no workers, remove its permission for group {group}",
                )


def find_unusable_topics(
    settings: Settings, catalog: Catalog, acls: Sequence[AclBinding]
) -> Iterator[MissingPermission]:
    """Yield each permission on input and result topics that the workers or sinks need, but that none of their users has."""
    names = settings.worker.pipelines
    topics = {*catalog.plans(names), *(result.result_topic for result in catalog.select_results(names))}
    topics.update(topic.name for topic in catalog.topics if topic.role == "alerts")
    may_be_sink = _Access(AclOperation.READ, ResourceType.GROUP, settings.sink.group)
    principals = {"worker": list(_find_workers(settings, acls)), "sink": list(_find_principals([may_be_sink], acls))}
    for rights in service_rights(settings, catalog):
        if not (users := principals.get(rights.service)):
            continue
        accesses = [
            _Access(binding.operation, binding.restype, binding.name)
            for binding in list_bindings("", rights)
            if binding.name in topics and binding.operation in (AclOperation.READ, AclOperation.WRITE)
        ]
        if rights.service == "worker" and catalog.division.is_routed:
            accesses += _list_new_accesses(settings, catalog)
        acls_of_users = [_select_acls(user, acls) for user in users]
        for access in dict.fromkeys(accesses):
            if not any(_is_allowed(access, own_acls) for own_acls in acls_of_users):
                yield MissingPermission(rights.service, users[0], str(access))


def find_missing_permissions(settings: Settings, catalog: Catalog, acls: Sequence[AclBinding]) -> dict[str, list[str]]:
    """Return what users lack of the permissions of their services, by principal.

    The ``--role`` of `fluvial init` is not recorded. So workers are recognised by their ACLs, and the other services by names
    like theirs: ``plant-sink`` beside ``plant-worker``. A service whose user has no ACL is not in use.
    """
    principals = {acl.principal for acl in acls}
    missing = {}
    for worker in _find_workers(settings, acls):
        for rights in service_rights(settings, catalog):
            principal = worker.replace("worker", rights.service)
            is_recognised = rights.service == "worker" or principal in principals - {worker}
            if not is_recognised:
                continue
            own_acls = _select_acls(principal, acls)
            bindings = list_bindings(principal.removeprefix("User:"), rights)
            accesses = dict.fromkeys(_Access(one.operation, one.restype, one.name) for one in bindings)
            if refused := [str(access) for access in accesses if not _is_allowed(access, own_acls)]:
                missing[principal] = refused
    return missing


def request_acls(admin: KafkaAdmin) -> list[AclBinding]:
    """Return all ACLs; none if Kafka has no authorizer. Blocking.

    Raises:
        KafkaRequestError: Kafka does not show them.
    """
    everything = AclBindingFilter(
        ResourceType.ANY, None, ResourcePatternType.ANY, None, None, AclOperation.ANY, AclPermissionType.ANY  # type: ignore[arg-type, unused-ignore]
    )  # fmt: skip
    with kafka_errors("read Kafka's ACLs", KafkaError.SECURITY_DISABLED):
        return list(admin.client.describe_acls(everything, request_timeout=admin.timeout_seconds).result())
    return []


def read_acls(admin: KafkaAdmin) -> list[AclBinding]:
    """Return all ACLs; none if Kafka has no authorizer, or does not show them. Blocking."""
    try:
        return request_acls(admin)
    except KafkaRequestError as error:
        log.warning("workers need the permissions that `fluvial init --rights show` lists; %s", error.message)
        return []


def _find_workers(settings: Settings, acls: Sequence[AclBinding]) -> Iterator[str]:
    """Return the principals that may join the workers' group and write its checkpoints."""
    group = settings.worker.group
    accesses = (
        _Access(AclOperation.READ, ResourceType.GROUP, group),
        _Access(AclOperation.WRITE, ResourceType.TOPIC, settings.kafka.topic(checkpoint_topic(group))),
    )
    return _find_principals(accesses, acls)


def _find_principals(accesses: Sequence[_Access], acls: Sequence[AclBinding]) -> Iterator[str]:
    for principal in sorted({acl.principal for acl in acls}):
        own_acls = _select_acls(principal, acls)
        if all(_is_allowed(access, own_acls) for access in accesses):
            yield principal


def _select_acls(principal: str, acls: Sequence[AclBinding]) -> list[AclBinding]:
    return [acl for acl in acls if acl.principal in (principal, "User:*")]


def _list_new_accesses(settings: Settings, divided: Catalog) -> Iterator[_Access]:
    for topic in divided.plans(settings.worker.pipelines):
        yield _Access(AclOperation.READ, ResourceType.TOPIC, topic)
        yield _Access(AclOperation.WRITE, ResourceType.TOPIC, topic)
    for table in divided.select_tables(settings.worker.pipelines):
        yield _Access(AclOperation.WRITE, ResourceType.TOPIC, table.topic)
        yield _Access(AclOperation.READ, ResourceType.GROUP, router_group(settings, table))


def _is_allowed(access: _Access, acls: Sequence[AclBinding]) -> bool:
    """The services' hosts are unknown, so only a denial for all hosts counts."""
    matching_acls = [acl for acl in acls if _applies_to(acl, access)]
    is_denied = any(acl.permission_type == AclPermissionType.DENY and acl.host == "*" for acl in matching_acls)
    return not is_denied and any(acl.permission_type == AclPermissionType.ALLOW for acl in matching_acls)


def _applies_to(acl: AclBinding, access: _Access) -> bool:
    operations = [access.operation, AclOperation.ALL]
    if acl.permission_type == AclPermissionType.ALLOW:
        operations += _IMPLIED_BY.get(access.operation, ())
    if acl.restype != access.kind or acl.operation not in operations:
        return False
    if acl.resource_pattern_type == ResourcePatternType.PREFIXED:
        return access.name.startswith(acl.name)
    return acl.name in (access.name, "*")
