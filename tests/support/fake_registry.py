"""An in-memory schema registry with the part of Confluent's HTTP API that fluvial uses."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from support.http_server import Handler, http_server

# As in Apicurio, for requests without a limit.
LISTED_SUBJECTS = 1000


class FakeRegistry:
    """Stores schemas and subjects. Every request fails with the status ``fail_with`` if it is set."""

    def __init__(self) -> None:
        self.schemas: dict[int, dict[str, Any]] = {}
        self.subjects: dict[str, list[int]] = {}
        self.levels: dict[str, str] = {}
        self.fail_with: int | None = None
        self.has_guids = True
        # As in Apicurio, the registration of a known schema then uses up an id too.
        self.wastes_ids = False
        self.wasted_ids = 0
        self.first_id = 1
        # None if it has no modes. With them, it imports like Confluent's registry, unless it ignores ids like Apicurio.
        self.modes: dict[str, str] | None = None
        self.ignores_ids = False
        self.requests: list[str] = []
        self.url = ""

    def add(self, schema_id: int, text: str, **more: Any) -> None:
        """Store a schema under an id, unchanged."""
        self.schemas[schema_id] = {"schema": text, **more}

    def respond(self, method: str, path: list[str], body: Any) -> tuple[int, Any]:
        match (method, path):
            case ("GET", ["subjects"]):
                return 200, list(self.subjects)
            case ("GET", ["schemas", "ids", number]):
                found = self.schemas.get(int(number))
                return (200, found) if found else (404, _error(40403, f"Schema {number} not found"))
            case ("GET", ["schemas", "guids", guid]) if self.has_guids:
                found = next((s for s in self.schemas.values() if s.get("guid") == guid), None)
                return (200, found) if found else (404, _error(40403, f"Schema {guid} not found"))
            case (_, ["mode", subject]) if self.modes is not None:
                return self._respond_about_mode(method, subject, body)
            case ("POST", ["subjects", subject, "versions"]) if self._is_import(subject, body):
                return self._import(subject, body)
            case ("POST", ["subjects", subject, "versions"]):
                self.wasted_ids += self.wastes_ids and self._id_of(body) is not None
                schema_id = self._id_of(body) or self._choose_id()
                self.schemas.setdefault(schema_id, {"schema": body["schema"]})
                versions = self.subjects.setdefault(subject, [])
                if schema_id not in versions:
                    versions.append(schema_id)
                return 200, {"id": schema_id}
            case ("POST", ["subjects", subject]):
                if subject not in self.subjects:
                    return 404, _error(40401, f"Subject '{subject}' not found.")
                found_id = self._id_of(body)
                if found_id not in self.subjects[subject]:
                    return 404, _error(40403, "Schema not found")
                return 200, {"subject": subject, "version": 1, "id": found_id, "schema": body["schema"]}
            case ("GET", ["subjects", subject, "versions"]):
                if subject not in self.subjects:
                    return 404, _error(40401, f"Subject '{subject}' not found.")
                return 200, list(range(1, len(self.subjects[subject]) + 1))
            case ("POST", ["compatibility", "subjects", _, "versions"]):
                return 200, {"is_compatible": True}
            case ("GET", ["subjects", subject, "versions", number]):
                if subject not in self.subjects:
                    return 404, _error(40401, f"Subject '{subject}' not found.")
                version = len(self.subjects[subject]) if number == "latest" else int(number)
                schema_id = self.subjects[subject][version - 1]
                return 200, {"subject": subject, "version": version, "id": schema_id, **self.schemas[schema_id]}
            case ("GET", ["config", subject]):
                if subject not in self.levels:
                    return 404, _error(40408, f"Subject '{subject}' has no compatibility of its own")
                return 200, {"compatibilityLevel": self.levels[subject]}
            case ("PUT", ["config", subject]):
                self.levels[subject] = body["compatibility"]
                return 200, body
        return 404, {"detail": "no such page"}

    def _choose_id(self) -> int:
        if self.modes is None or self.ignores_ids:
            return len(self.schemas) + self.wasted_ids + self.first_id
        return max(self.schemas, default=self.first_id - 1) + 1

    def _respond_about_mode(self, method: str, subject: str, body: Any) -> tuple[int, Any]:
        if method == "PUT":
            self.modes[subject] = body["mode"]
        if subject not in self.modes:
            return 404, _error(40409, f"Subject '{subject}' has no mode of its own")
        return 200, {"mode": self.modes.pop(subject) if method == "DELETE" else self.modes[subject]}

    def _is_import(self, subject: str, body: Any) -> bool:
        return not self.ignores_ids and ("id" in body or subject in (self.modes or ()))

    def _import(self, subject: str, body: Any) -> tuple[int, Any]:
        if "id" not in body or (self.modes or {}).get(subject) != "IMPORT":
            return 422, _error(42205, f"The mode of subject {subject} does not allow this")
        if body["id"] in self.schemas and self._id_of(body) != body["id"]:
            return 422, _error(42205, f"Id {body['id']} has another schema")
        versions = self.subjects.setdefault(subject, [])
        assert body["version"] == len(versions) + 1
        self.schemas[body["id"]] = {"schema": body["schema"]}
        versions.append(body["id"])
        return 200, {"id": body["id"]}

    def _id_of(self, body: Any) -> int | None:
        return next((i for i, s in self.schemas.items() if json.loads(s["schema"]) == json.loads(body["schema"])), None)


def _error(code: int, message: str) -> dict[str, Any]:
    return {"error_code": code, "message": message}


@contextmanager
def fake_registry() -> Iterator[FakeRegistry]:
    """Serve a `FakeRegistry` on a free local port."""
    registry = FakeRegistry()

    class RegistryHandler(Handler):
        def _serve(self) -> None:
            length = int(self.headers.get("Content-Length") or 0)
            body = json.loads(self.rfile.read(length)) if length else None
            registry.requests.append(f"{self.command} {self.path}")
            path = [part for part in self.path.split("?")[0].split("/") if part]
            status, response = registry.respond(self.command, path, body)
            if path == ["subjects"]:
                limit = int(dict(parse_qsl(urlsplit(self.path).query)).get("limit", -1))
                response = response[: limit if limit > 0 else LISTED_SUBJECTS]
            if registry.fail_with is not None:
                status, response = registry.fail_with, _error(registry.fail_with, "out of order")
            data = json.dumps(response).encode()
            self.send_response(status)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(data)))
            self.end_headers()
            self.wfile.write(data)

        do_GET = do_POST = do_PUT = do_DELETE = _serve

    with http_server(RegistryHandler) as registry.url:
        yield registry
