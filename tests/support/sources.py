"""Find the imports in the package's files. Each file is parsed once for all tests."""

import ast
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path

_BLOCKS = ("body", "orelse", "finalbody", "handlers", "cases")


@dataclass(frozen=True)
class ImportStatement:
    node: ast.Import | ast.ImportFrom
    is_top_level: bool
    is_for_types: bool


def list_import_statements(path: Path) -> list[ImportStatement]:
    return _parse_imports(path.read_text(encoding="utf-8"))


@cache
def _parse_imports(source: str) -> list[ImportStatement]:
    return [
        ImportStatement(node, is_top_level=node is statement, is_for_types=_is_for_types(statement))
        for statement in ast.parse(source).body
        for node in _walk_statements(statement)
        if isinstance(node, ast.Import | ast.ImportFrom)
    ]


def _is_for_types(statement: ast.stmt) -> bool:
    return isinstance(statement, ast.If) and getattr(statement.test, "id", "") == "TYPE_CHECKING"


def _walk_statements(statement: ast.AST) -> Iterator[ast.AST]:
    """Like `ast.walk` without expressions, which are most of the nodes."""
    yield statement
    for block in _BLOCKS:
        for inner in getattr(statement, block, ()):
            yield from _walk_statements(inner)
