"""The reference of the HTTP API, generated from its OpenAPI document."""

from collections.abc import Iterator
from typing import Any

from fluvial.serving.api.app import document
from fluvial.serving.api.openapi import body_members
from fluvial.serving.api.problems import KINDS

from . import NOTE, cell

HEAD = f"""{NOTE}

# HTTP API

These are the routes of [`fluvial api`](../results.md#read-over-http), which also describes them at `/v1/openapi.json`. A route
returns JSON, unless it lists other types.
"""


def page() -> str:
    """Return the whole page."""
    specification = document()
    lines = [HEAD, specification["info"]["description"], ""]
    first_routes: dict[str, str] = {}
    for path, operations in specification["paths"].items():
        for method, operation in operations.items():
            lines += [*_operation(f"{method.upper()} {path}", operation, first_routes), ""]
    lines += ["## Problems", "", "Any route can answer with one of these.", ""]
    lines += ["| `urn:fluvial:problem:` | status | title |", "|---|---|---|"]
    lines += [f"| `{kind}` | {status} | {cell(title)} |" for kind, (status, title) in KINDS.items()]
    return "\n".join(lines) + "\n"


def _operation(route: str, operation: dict[str, Any], first_routes: dict[str, str]) -> Iterator[str]:
    """Yield the section of a route. ``first_routes`` has the first route with each parameter, to which later ones refer."""
    yield from (f"## {route}", "", operation["description"])
    body = operation.get("requestBody", {}).get("content", {}).get("application/json")
    if parameters := body_members(body["schema"]) if body else operation.get("parameters"):
        yield from ("", f"| {'member of the JSON body' if body else 'parameter'} | meaning |", "|---|---|")
        names_by_first_route: dict[str, list[str]] = {}
        for parameter in parameters:
            rule = _rule(parameter)
            row = f"| `{parameter['name']}` | {cell(parameter['description'])}{f' ({rule})' if rule else ''} |"
            if first_routes.setdefault(row, route) == route or parameter.get("required"):
                yield row
            else:
                names_by_first_route.setdefault(first_routes[row], []).append(f"`{parameter['name']}`")
        yield from (f"| {', '.join(names)} | as in `{first}` |" for first, names in names_by_first_route.items())
    kinds = list(operation["responses"]["200"].get("content", {}))
    if kinds != ["application/json"]:
        yield from ("", f"Returns {', '.join(f'`{kind}`' for kind in kinds)}.")


def _rule(parameter: dict[str, Any]) -> str:
    schema = parameter["schema"]
    kinds = [k for k in schema.get("anyOf", [schema]) if k.get("type") != "null"]
    rules = ["required"] if parameter.get("required") else []
    if schema.get("type") == "array":
        rules.append("repeatable")
    if "enum" in kinds[0]:
        rules.append(", ".join(f"`{v}`" for v in kinds[0]["enum"]))
    if kinds[0].get("type") == "integer":
        # FastAPI makes floats of the limits in a request's body.
        rules.append(f"{int(kinds[0].get('minimum', 0)):,} to {int(kinds[0]['maximum']):,}")
    if schema.get("default") not in (None, "", []):
        rules.append(f"default `{schema['default']}`")
    return "; ".join(rules)
