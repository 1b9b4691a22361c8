"""A client of the schema registry (Confluent's API): schemas by id, ids by schema, subjects and their compatibility."""

import json
import time
from collections.abc import Callable, Iterator, Mapping
from threading import Lock
from typing import Any
from urllib.parse import quote
from uuid import UUID

from confluent_kafka.schema_registry import Schema, SchemaRegistryClient
from confluent_kafka.schema_registry.error import SchemaRegistryError

from fluvial.base.formats.avro.schema import RegistryUnavailableError, UnknownSchemaError
from fluvial.base.transport.fencing import require_lease
from fluvial.base.transport.registry_outages import CURRENT_OUTAGES, RegistryOutages
from fluvial.errors import LeaseLostError, SchemaError, SettingsError
from fluvial.secret_texts import mask_credentials
from fluvial.settings import RegistrySettings

COMPATIBILITY = "BACKWARD_TRANSITIVE"
# Confluent's codes: subject, version, schema not found; no compatibility configured for the subject.
_SUBJECT_NOT_FOUND, _SCHEMA_NOT_FOUND, _NO_CONFIG = 40401, 40403, 40408
_INCOMPATIBLE = frozenset({409, 40901})
# The HTTP statuses of a registry that is starting or stopping, and of a proxy without one.
_OUTAGE_STATUSES = frozenset({500, 502, 503, 504})
_IMPORT_MODE = "IMPORT"
_NOT_IMPLEMENTED = 501
_MAX_ID = (1 << 31) - 1
# Without a limit in the request, Apicurio lists only its oldest 1,000 subjects.
_MAX_SUBJECTS = 1_000_000
_PRIMITIVE = frozenset({"null", "boolean", "int", "long", "float", "double", "bytes", "string"})
_COMPLEX = ("record", "enum", "fixed", "array", "map")
TIMEOUT_SECONDS = 5.0
RETRIES = 3


class Registry:
    """A client of the registry, from which decoders get the schemas of records (a `SchemaSource`). Thread-safe.

    Known schemas are cached indefinitely, because the schema of an id never changes. An unknown id is requested again after
    ``unknown_seconds``, so that a stream of invalid ids does not become a stream of requests.
    """

    def __init__(
        self,
        settings: RegistrySettings,
        *,
        timeout_seconds: float = TIMEOUT_SECONDS,
        retries: int = RETRIES,
        unknown_seconds: float = 30.0,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._config: dict[str, Any] = {
            "url": settings.url,
            "timeout": timeout_seconds,
            "max.retries": retries,
            "retries.wait.ms": 200,
            "retries.max.wait.ms": 2000,
            **_tls(settings),
            **_tokens(settings),
        }
        self._settings = settings
        self._lock = Lock()
        self._url = mask_credentials(settings.url)
        self._password: str | None = None
        self._connected = self._connect()
        self._unknown_seconds = unknown_seconds
        self._clock = clock
        self._known: dict[int | UUID, Any] = {}
        self._unknown: dict[int | UUID, float] = {}
        self._outages = CURRENT_OUTAGES.get() or RegistryOutages(patience_seconds=0)

    @property
    def _client(self) -> SchemaRegistryClient:
        """The client; a new one if the password's file has changed."""
        with self._lock:
            if self._settings.password_file is not None and self._settings.secret("password") != self._password:
                self._connected = self._connect()
            return self._connected

    def _connect(self) -> SchemaRegistryClient:
        login = {}
        if self._settings.username is not None:
            self._password = self._settings.secret("password")
            login["basic.auth.user.info"] = f"{self._settings.username}:{self._password or ''}"
        try:
            return SchemaRegistryClient(self._config | login)
        except (OSError, ValueError) as e:
            raise SettingsError(
                f"the registry's settings are invalid: {e}", hint="check the settings registry.*"
            ) from None

    def by_id(self, schema_id: int | UUID) -> Any:
        """Return the Avro schema of an id or GUID as parsed JSON, its references inlined.

        Raises:
            UnknownSchemaError: the registry has no such schema.
            SchemaError: the schema is not Avro.
            RegistryUnavailableError: the registry is unavailable, denies access or returns an invalid response.
        """
        with self._lock:
            if schema_id in self._known:
                return self._known[schema_id]
        definitions: dict[str, Any] = {}
        schema = self._parsed(self._fetch(schema_id), f"schema id {schema_id}", definitions)
        if definitions:
            schema = _inlined(schema, "", definitions)
        with self._lock:
            self._known[schema_id] = schema
        return schema

    def protobuf_by_id(self, schema_id: int | UUID) -> tuple[str, dict[str, str]]:
        """Return the text of a Protobuf schema, and those that it imports, directly or not, by file name.

        Raises:
            UnknownSchemaError, RegistryUnavailableError: see `by_id`.
            SchemaError: the schema is not Protobuf.
        """
        schema, imports = self._fetch(schema_id), dict[str, str]()
        if schema.schema_type != "PROTOBUF":
            raise SchemaError(f"it is {schema.schema_type or 'AVRO'}, not Protobuf")
        references = list(schema.references or ())
        while references:
            reference = references.pop()
            if reference.name not in imports:
                imported = self._referenced(reference, f"schema id {schema_id}")
                imports[reference.name] = imported.schema_str
                references += imported.references or ()
        return schema.schema_str, imports

    def json_schema_by_id(self, schema_id: int | UUID) -> str:
        """Return the text of a JSON Schema.

        Raises:
            UnknownSchemaError, RegistryUnavailableError: see `by_id`.
            SchemaError: it is another kind of schema.
        """
        schema = self._fetch(schema_id)
        if schema.schema_type != "JSON":
            raise SchemaError(f"it is {schema.schema_type or 'AVRO'}, not a JSON Schema")
        return str(schema.schema_str)

    def schema_type(self, schema_id: int | UUID) -> str:
        """Return AVRO, PROTOBUF or JSON.

        Raises:
            UnknownSchemaError, RegistryUnavailableError: see `by_id`.
        """
        return str(self._fetch(schema_id).schema_type or "AVRO")

    def _fetch(self, schema_id: int | UUID) -> Schema:
        with self._lock:
            requested_at = self._unknown.get(schema_id)
            if requested_at is not None and self._clock() - requested_at < self._unknown_seconds:
                raise self._no_schema(schema_id)
        if isinstance(schema_id, int) and schema_id > _MAX_ID:
            raise self._no_schema(schema_id)
        try:
            return self._request(f"schema id {schema_id}", self._get, schema_id)
        except SchemaRegistryError as e:
            # Registries that have no GUIDs respond with 404, too.
            if e.error_code != _SCHEMA_NOT_FOUND and (isinstance(schema_id, int) or e.http_status_code != 404):
                raise self._unavailable(f"schema id {schema_id}", e) from e
            self._require_subjects(schema_id)
            with self._lock:
                self._unknown = {i: t for i, t in self._unknown.items() if self._clock() - t < self._unknown_seconds}
                self._unknown[schema_id] = self._clock()
            raise self._no_schema(schema_id) from None

    def _referenced(self, reference: Any, what: str) -> Schema:
        description = f"{what}'s reference {reference.name}"
        try:
            return self._request(description, self._client.get_version, reference.subject, reference.version).schema
        except SchemaRegistryError as e:
            raise self._unavailable(description, e) from e

    def _get(self, schema_id: int | UUID) -> Schema:
        if isinstance(schema_id, int):
            return self._client.get_schema(schema_id)
        return self._client.get_schema_by_guid(str(schema_id))

    def schema_id(self, subject: str, schema: Mapping[str, Any]) -> int:
        """Return the id with which a schema is registered under a subject.

        Raises:
            SchemaError: it is not registered there.
            RegistryUnavailableError: see `by_id`.
        """
        known_id = self.registered_id(subject, schema)
        if known_id is None:
            raise SchemaError(
                f"the registry at {self._url} does not have subject {subject} in this form",
                hint="run `fluvial init`, or `fluvial apply` if a declaration has changed",
            )
        return known_id

    def registered_id(self, subject: str, schema: Mapping[str, Any]) -> int | None:
        """Return the id with which a schema is registered under a subject, None if it is not.

        Raises:
            RegistryUnavailableError: see `by_id`.
        """
        try:
            return int(
                self._request(f"subject {subject}", self._client.lookup_schema, subject, _wire(schema)).schema_id
            )
        except SchemaRegistryError as e:
            if e.error_code in (_SUBJECT_NOT_FOUND, _SCHEMA_NOT_FOUND):
                return None
            raise self._unavailable(f"subject {subject}", e) from e

    def register(self, subject: str, schema: Mapping[str, Any]) -> int:
        """Register a schema under a subject whose compatibility is set to BACKWARD_TRANSITIVE before; return its id.

        Raises:
            SchemaError: it is incompatible with an earlier version, or invalid.
            RegistryUnavailableError: see `by_id`.
        """
        try:
            if self.compatibility(subject) is None:
                self.set_compatibility(subject)
            return int(self._change(f"subject {subject}", self._client.register_schema, subject, _wire(schema)))
        except SchemaRegistryError as e:
            if e.error_code in _INCOMPATIBLE or e.http_status_code == 409:
                raise SchemaError(
                    f"subject {subject}: the schema is incompatible with a registered version: {e.error_message}",
                    hint="give new fields a default, or use a new subject",
                ) from None
            if e.http_status_code == 422:
                raise SchemaError(f"subject {subject}: {e.error_message}", hint="correct the schema") from None
            raise self._unavailable(f"subject {subject}", e) from e

    def compare_with_latest(self, subject: str, schema: Mapping[str, Any]) -> tuple[Any, bool] | None:
        """Return the newest schema of a subject, and whether this one may follow it; None if there is no such subject.

        Raises:
            RegistryUnavailableError: see `by_id`.
        """
        what = f"subject {subject}"
        try:
            latest = self._request(what, self._client.get_latest_version, subject)
        except SchemaRegistryError as e:
            if e.error_code == _SUBJECT_NOT_FOUND:
                return None
            raise self._unavailable(what, e) from e
        is_compatible = self._test(subject, self._client.test_compatibility_all_versions, _wire(schema))
        return self.by_id(latest.schema_id), is_compatible

    def can_follow(self, subject: str, schema: Mapping[str, Any], version: int) -> bool:
        """Return whether a schema is compatible with the given version of a subject.

        Raises:
            RegistryUnavailableError: see `by_id`.
        """
        return self._test(subject, self._client.test_compatibility, _wire(schema), version)

    def _test(self, subject: str, call: Callable[..., Any], *arguments: Any) -> bool:
        try:
            return bool(self._request(f"subject {subject}", call, subject, *arguments))
        except SchemaRegistryError as e:
            if e.http_status_code == 422:  # as for a version that has both the name and an alias of a field
                return False
            raise self._unavailable(f"subject {subject}", e) from e

    def read_versions(self, subject: str) -> Iterator[tuple[int, Any]]:
        """Yield the number and the schema of each version of a subject, the newest first. The subject may be missing.

        Raises:
            RegistryUnavailableError: see `by_id`.
        """
        what = f"subject {subject}"
        try:
            for version in sorted(self._request(what, self._client.get_versions, subject), reverse=True):
                yield version, self.by_id(self._request(what, self._client.get_version, subject, version).schema_id)
        except SchemaRegistryError as e:
            if e.error_code != _SUBJECT_NOT_FOUND:
                raise self._unavailable(what, e) from e

    def withdraw_version(self, subject: str, version: int) -> None:
        """Soft-delete a version. Its id still resolves, but new versions need not be compatible with it.

        Raises:
            RegistryUnavailableError: see `by_id`.
        """
        try:
            self._change(f"subject {subject}", self._client.delete_version, subject, version)
        except SchemaRegistryError as e:
            raise self._unavailable(f"subject {subject}", e) from e

    def list_schema_ids(self, topic: str) -> tuple[int, ...] | None:
        """Return the sorted ids of all versions of a topic's values; None if the registry does not tell."""
        subject = f"{topic}-value"
        what = f"subject {subject}"
        try:
            versions = self._request(what, self._client.get_versions, subject)
            schemas = [self._request(what, self._client.get_version, subject, version) for version in versions]
        except SchemaRegistryError, RegistryUnavailableError:
            return None
        return tuple(sorted({schema.schema_id for schema in schemas}))

    def compatibility(self, subject: str) -> str | None:
        """Return the compatibility of the subject itself, None if it uses the registry's default.

        Raises:
            RegistryUnavailableError: see `by_id`.
        """
        try:
            return str(self._request(f"subject {subject}", self._client.get_compatibility, subject))
        except SchemaRegistryError as e:
            if e.http_status_code == 404 and e.error_code in (_SUBJECT_NOT_FOUND, _NO_CONFIG):
                return None
            raise self._unavailable(f"subject {subject}", e) from e

    def set_compatibility(self, subject: str, level: str = COMPATIBILITY) -> None:
        """Set a subject's compatibility.

        Raises:
            RegistryUnavailableError: see `by_id`.
        """
        try:
            self._change(f"subject {subject}", self._client.set_compatibility, subject, level)
        except SchemaRegistryError as e:
            raise self._unavailable(f"subject {subject}", e) from e

    def begin_import(self, subject: str) -> bool:
        """Put a subject into the mode in which its schemas can be given ids. Return False if the registry refuses that.

        Raises:
            RegistryUnavailableError: see `by_id`.
        """
        try:
            self._request(f"subject {subject}", self._client.update_mode, subject, _IMPORT_MODE, True)
        except SchemaRegistryError as e:
            if 400 <= e.http_status_code < 500 or e.http_status_code == _NOT_IMPLEMENTED:
                return False
            raise self._unavailable(f"the mode of subject {subject}", e) from e
        return True

    def import_schema(self, subject: str, schema: Any, schema_id: int, version: int) -> int:
        """Add a version to a subject, after `begin_import`. Return its id: Apicurio accepts the mode, but ignores ``schema_id``.

        Raises:
            SchemaError: the registry refuses it.
            RegistryUnavailableError: see `by_id`.
        """
        body = {**_wire(schema).to_dict(), "id": schema_id, "version": version}
        path = f"subjects/{quote(subject, safe='')}/versions"
        try:
            # The client has no public method that sends an id.
            return int(self._request(f"subject {subject}", self._client._rest_client.post, path, body)["id"])
        except SchemaRegistryError as e:
            if e.http_status_code in (409, 422):
                raise SchemaError(
                    f"the registry refuses to import schema {schema_id} into subject {subject}: {e.error_message}",
                    hint="repeat the command with an empty registry that nobody else writes",
                ) from None
            raise self._unavailable(f"subject {subject}", e) from e

    def end_import(self, subject: str) -> None:
        """Let a subject have the mode of the registry again.

        Raises:
            RegistryUnavailableError: see `by_id`.
        """
        try:
            self._request(f"subject {subject}", self._client.delete_mode, subject)
        except SchemaRegistryError as e:
            raise self._unavailable(f"the mode of subject {subject}", e) from e

    def has_subject(self, subject: str) -> bool:
        """Return whether a subject exists, and this user may see it.

        Raises:
            RegistryUnavailableError: see `by_id`.
        """
        try:
            self._request(f"subject {subject}", self._client.get_latest_version, subject)
        except SchemaRegistryError as e:
            if e.error_code == _SUBJECT_NOT_FOUND:
                return False
            # Such as a denial, which may concern this subject or the user. The list only fails in the second case.
            if 400 <= e.http_status_code < 500:
                return subject in self.subjects()
            raise self._unavailable(f"subject {subject}", e) from e
        return True

    def subjects(self) -> list[str]:
        """Return the names of the subjects, sorted. Some registries cut this list, so decide with `has_subject`.

        Raises:
            RegistryUnavailableError: see `by_id`.
        """
        try:
            return sorted(self._request("its subjects", lambda: self._client.get_subjects(limit=_MAX_SUBJECTS)))
        except SchemaRegistryError as e:
            raise self._unavailable("its subjects", e) from e

    def close(self) -> None:
        """Close the connections."""
        self._connected.close()

    def __enter__(self) -> "Registry":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _require_subjects(self, schema_id: int | UUID) -> None:
        """Raise an error if the registry has no subjects: it may still be loading them, so an id is not known to be missing."""
        what = f"schema id {schema_id}"
        try:
            subjects = self._request(what, self._client.get_subjects)
        except SchemaRegistryError as e:
            raise self._unavailable(what, e) from e
        if not subjects:
            raise self._unavailable(what, LookupError("it has no subjects, so it may still be loading them"))

    def _request(self, what: str, call: Callable[..., Any], *arguments: Any) -> Any:
        """Call the client, and retry during an outage if the command waits for that. ``what`` names the object in errors.

        A `SchemaRegistryError` is a response of the registry. All other errors mean that there was none.
        """
        while True:
            try:
                response = call(*arguments)
            except LeaseLostError:
                raise
            except SchemaRegistryError as e:
                if e.http_status_code not in _OUTAGE_STATUSES:
                    self._outages.note_answer()
                    raise
                if not self._outages.wait_for_retry(self._url, e):
                    raise
            except Exception as e:
                if not self._outages.wait_for_retry(self._url, e):
                    raise self._unavailable(what, e) from e
            else:
                self._outages.note_answer()
                return response

    def _change(self, what: str, call: Callable[..., Any], *arguments: Any) -> Any:
        """Send a request that changes the registry. Each attempt checks the command's lease, which it may lose while waiting."""

        def call_with_lease() -> Any:
            require_lease()
            return call(*arguments)

        return self._request(what, call_with_lease)

    def _parsed(self, registered: Schema, what: str, definitions: dict[str, Any]) -> Any:
        """Return a schema as parsed JSON, and add the schemas that it refers to, directly or not, to ``definitions``."""
        if (registered.schema_type or "AVRO") != "AVRO":
            raise SchemaError(f"{what} is {registered.schema_type}", hint="register an Avro schema")
        for reference in registered.references or ():
            if reference.name in definitions:
                continue
            definitions[reference.name] = None
            definitions[reference.name] = self._parsed(self._referenced(reference, what), reference.name, definitions)
        try:
            return json.loads(registered.schema_str)
        except (ValueError, RecursionError) as e:
            raise SchemaError(f"{what} cannot be parsed: {e}", hint="register it again") from None

    def _no_schema(self, schema_id: int | UUID) -> UnknownSchemaError:
        return UnknownSchemaError(
            f"unknown schema id {schema_id}", hint=f"the registry at {self._url} does not have it"
        )

    def _unavailable(self, what: str, cause: Exception) -> RegistryUnavailableError:
        return RegistryUnavailableError(
            f"cannot get {what} from the registry at {self._url}: {cause or type(cause).__name__}",
            hint="check that it is running, and the settings registry.*",
        )


def _tls(settings: RegistrySettings) -> dict[str, Any]:
    is_plain = all(url.strip().startswith("http://") for url in settings.url.split(","))
    options = {
        # The client takes 50 ms to load the public authorities, even if it will never see a certificate.
        "ssl.ca.location": False if is_plain and settings.ssl_ca_location is None else settings.ssl_ca_location,
        "ssl.certificate.location": settings.ssl_certificate_location,
        "ssl.key.location": settings.ssl_key_location,
        "ssl.key.password": settings.secret("ssl_key_password"),
    }
    return {name: value for name, value in options.items() if value is not None}


def _tokens(settings: RegistrySettings) -> dict[str, Any]:
    """Return the client's options for bearer tokens, which it requests from a function before every request."""
    static = settings.bearer_token is not None or settings.bearer_token_file is not None
    methods = {
        "registry.username": settings.username is not None,
        "registry.bearer_token": static,
        "registry.oauth_token_url": settings.oauth_token_url is not None,
    }
    if sum(methods.values()) > 1:
        both = " and ".join(name for name, used in methods.items() if used)
        raise SettingsError(f"{both} are set", hint="choose one way to log in")
    source = None
    if settings.oauth_token_url is not None:
        from fluvial.base.transport.connection import client_credentials

        source = client_credentials(settings, "registry")
    if source is None and not static:
        return {}

    def fields(_: Mapping[str, Any]) -> dict[str, str]:
        token = source.token().text if source is not None else settings.secret("bearer_token") or ""
        pool = {"bearer.auth.identity.pool.id": settings.identity_pool} if settings.identity_pool else {}
        return {"bearer.auth.token": token, "bearer.auth.logical.cluster": settings.logical_cluster, **pool}

    return {
        "bearer.auth.credentials.source": "CUSTOM",
        "bearer.auth.custom.provider.function": fields,
        "bearer.auth.custom.provider.config": {},
    }


def _wire(schema: Mapping[str, Any]) -> Schema:
    return Schema(json.dumps(schema), "AVRO")


def _inlined(node: Any, namespace: str, definitions: dict[str, Any]) -> Any:
    """Replace the first use of each referenced type by its definition, in the order in which Avro reads a schema.

    Names without a dot are in the enclosing ``namespace``: registries remove it from the texts of schemas.
    """
    if isinstance(node, str):
        name = node if "." in node or not namespace or node in _PRIMITIVE else f"{namespace}.{node}"
        definition = definitions.pop(name, None)
        if definition is None:
            return node
        if isinstance(definition, dict) and "." not in definition.get("name", ".") and "namespace" not in definition:
            definition = {**definition, "namespace": ""} if namespace else definition
        return _inlined(definition, namespace, definitions)
    if isinstance(node, list):
        return [_inlined(n, namespace, definitions) for n in node]
    if not isinstance(node, dict):
        return node
    out = dict(node)
    if "name" in node:
        prefix, dot, _ = node["name"].rpartition(".")
        namespace = prefix if dot else node.get("namespace", namespace)
    if isinstance(node.get("fields"), list):
        out["fields"] = [{**f, "type": _inlined(f["type"], namespace, definitions)} for f in node["fields"]]
    for key in ("type", "items", "values"):
        if key in node and not (key == "type" and node[key] in _COMPLEX):
            out[key] = _inlined(node[key], namespace, definitions)
    return out


def open_registry(
    settings: RegistrySettings, *, timeout_seconds: float = TIMEOUT_SECONDS, retries: int = RETRIES
) -> Registry:
    """Return a `Registry`, or its substitute in the `Clients` of the settings."""
    return (settings.clients.registry or Registry)(settings, timeout_seconds=timeout_seconds, retries=retries)
