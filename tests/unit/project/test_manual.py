"""The manual names what exists: error messages, environment variables, tables, headings that links lead to."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from fluvial.settings import NOT_SETTINGS

ROOT = Path(__file__).parents[3]
DOCS = ROOT / "docs"
FOLDERS = ("docs", "docker", "examples", "tests")
PAGES = sorted([*ROOT.glob("*.md"), *(page for folder in FOLDERS for page in (ROOT / folder).rglob("*.md"))])
SOURCES = [
    p for folder in ("src", "producers", "stream_apps", "sinks", "schemas") for p in (ROOT / folder).rglob("*.py")
]
REFERENCE = {p.stem: p.read_text(encoding="utf-8") for p in (DOCS / "reference").glob("*.md")}
TROUBLESHOOTING = REFERENCE["monitoring"].partition("## Error messages")[2]
MESSAGES = re.findall(r"^\| `([^`]+)` \|", TROUBLESHOOTING, re.M)
_CODE = re.compile(r"^```.*?^```$", re.M | re.S)
_LINK = re.compile(r"\]\(([^)\s#]*)#([^)\s]+)\)")


def texts(source: Path) -> Iterator[str]:
    """Yield the texts of a module, with … in place of inserted values."""
    for node in ast.walk(ast.parse(source.read_text(encoding="utf-8"))):
        if isinstance(node, ast.JoinedStr):
            yield "".join(str(v.value) if isinstance(v, ast.Constant) else "…" for v in node.values)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value


def anchors(page: Path) -> set[str]:
    """Return the anchors of a page's headings as GitHub names them."""
    text = _CODE.sub("", page.read_text(encoding="utf-8"))
    headings = re.findall(r"^#+ (.+)$", text, re.M)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.extended
def test_troubleshooting_has_the_messages_of_the_code() -> None:
    known = "\n".join(text for source in SOURCES for text in texts(source))
    assert len(MESSAGES) > 10
    assert [message for message in MESSAGES if message not in known] == []


def test_every_environment_variable_is_in_the_settings() -> None:
    ours = {name for name in NOT_SETTINGS if not name.startswith("FLUVIAL_TEST_")}
    assert [name for name in sorted(ours) if f"`{name}`" not in REFERENCE["settings"]] == []


def test_every_example_in_the_reference_is_one_command() -> None:
    examples = re.findall(r"^\$ (.+)$", REFERENCE["cli"], re.M)
    assert "fluvial keys add analysts --read all-views" in examples
    assert [e for e in examples if not e.startswith("fluvial ") or "Example:" in e] == []


@pytest.mark.parametrize("path", sorted((ROOT / "schemas").glob("*.cql")), ids=lambda p: p.name)
def test_every_table_is_in_the_reference(path: Path) -> None:
    created = re.findall(r"^CREATE TABLE IF NOT EXISTS (\w+)", path.read_text(encoding="utf-8"), re.M)
    assert created
    assert [table for table in created if f"\n### {table}\n" not in REFERENCE["topics-and-schemas"]] == []


@pytest.mark.parametrize("page", PAGES, ids=lambda p: str(p.relative_to(ROOT)))
def test_every_link_to_a_heading_leads_to_one(page: Path) -> None:
    links = _LINK.findall(_CODE.sub("", page.read_text(encoding="utf-8")))
    targets = [(page.parent / path if path else page, anchor) for path, anchor in links if "://" not in path]
    assert [f"{p.name}#{a}" for p, a in targets if p.suffix == ".md" and p.exists() and a not in anchors(p)] == []


def test_pages_that_the_source_names_exist() -> None:
    mention = re.compile(r"((?:docs|examples)/[\w/-]+\.md|CHANGELOG\.md)(?:#([\w-]+))?")
    targets = {target for source in SOURCES for target in mention.findall(source.read_text(encoding="utf-8"))}
    assert targets
    assert [page for page, _ in targets if not (ROOT / page).exists()] == []
    assert [f"{page}#{anchor}" for page, anchor in targets if anchor and anchor not in anchors(ROOT / page)] == []


def test_nothing_tells_users_to_install_fluvial_from_pypi() -> None:
    command = re.compile(r"pip install '?fluvial(\[[\w,]+\])?'?(?![\w\[-]| @)")
    assert [p.name for p in (*PAGES, *SOURCES) if command.search(p.read_text(encoding="utf-8"))] == []
