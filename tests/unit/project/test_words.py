"""Only the folders named ``upgrade`` know old releases, and the docs define the terms of the source."""

import re
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[3]
FOLDERS = ("producers", "sinks", "src", "stream_apps")
# Messages for users may name a release, so other strings are not searched.
PROSE = re.compile(r'^ *r?""".*?"""|(?:^|  )# [^\n]*', re.MULTILINE | re.DOTALL)
# As in "of 0.3" and "0.4 would", but not in ``fetch(0.5)`` and "0.5 s".
RELEASE = re.compile(r'(?<=[\s"])0\.[1-9](?!\w|\.\d| (?:%|s|ms|MB)(?!\w))')
RELEASE_IN_NAME = re.compile(r"[A-Za-z]_0_[1-9]\b")
TERM = re.compile(r'(?<=[\s"(])\*([a-zA-Z][a-zA-Z -]*[a-z])\*(?=[\s,.:;)"])')


@cache
def read_sources():
    paths = (path for folder in FOLDERS for path in (ROOT / folder).rglob("*.py"))
    return {path.relative_to(ROOT): path.read_text(encoding="utf-8") for path in paths}


def test_other_folders_describe_a_behaviour_instead_of_naming_a_release():
    sources = {path: text for path, text in read_sources().items() if "upgrade" not in path.parts}
    names_release = [
        str(path)
        for path, text in sources.items()
        if RELEASE_IN_NAME.search(text) or any(map(RELEASE.search, PROSE.findall(text)))
    ]
    assert names_release == []


def test_docs_list_each_file_for_old_releases():
    page = (ROOT / "docs/reference/formats.md").read_text(encoding="utf-8")
    paths = [path for path in read_sources() if "upgrade" in path.parts and path.name != "__init__.py"]
    assert [str(path) for path in paths if f"`{path}`" not in page] == []


def test_glossary_or_design_page_has_each_term_that_a_docstring_defines():
    glossary = (ROOT / "docs/index.md").read_text(encoding="utf-8").partition("## Glossary")[2]
    definitions = glossary + (ROOT / "docs/design.md").read_text(encoding="utf-8")
    entries = ", ".join(re.findall(r"^\| (.+?) \|", definitions, re.MULTILINE)).split(", ")
    known = {term.lower().removesuffix("s") for term in entries + TERM.findall(definitions)}
    used = {term.lower() for text in read_sources().values() for term in TERM.findall(text)}
    assert {term for term in used if term.removesuffix("s") not in known} == set()
