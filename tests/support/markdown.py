"""Read the files and commands in the fenced blocks of a Markdown page, for tests that execute the page.

A block with ``title="path"`` is a file. In a block that begins with ```` ```console run ````, each line after ``$`` is a
command, followed by its output. In the output, … matches any text, and differences in times, rates and ports are ignored.
"""

import re
import shlex
import subprocess
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from support.commands import Commands

DOCS = Path(__file__).parents[2] / "docs"

_FENCE = re.compile(r"^```(?P<info>[^\n]*)\n(?P<body>.*?)^```$", re.M | re.S)
_TITLE = re.compile(r'title="([^"]+)"')
_FENCE_OR_HEADING = re.compile(r"^```.*?^```$|^(?P<level>#+) (?P<heading>[^\n]+)$", re.M | re.S)
_WILDCARD = "…"
_SHELL = frozenset("|&;<>$`*?~")
_VARYING = (
    (re.compile(r"^WARNING: cqlsh was built against .*\n", re.M), ""),
    (re.compile(r"^\[ *[\d.]+ s\] .*\n", re.M), ""),
    (re.compile(r"[\d.,]+ s, [\d,]+ events/s"), "(time and rate)"),
    (re.compile(r"127\.0\.0\.1(:| port )\d+"), "(address)"),
    (re.compile(r"\S+/\.fluvial\b"), "(folder)"),
    (re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d+Z"), "(now)"),
)


@dataclass(frozen=True, slots=True)
class Section:
    """The part of a page under one heading, including its subsections."""

    page: Path
    heading: str

    def read_text(self, encoding: str = "utf-8") -> str:
        text = self.page.read_text(encoding=encoding)
        # Fences are matched too, so that a comment in a block is not taken for a heading.
        headings = [match for match in _FENCE_OR_HEADING.finditer(text) if match["heading"]]
        matching = [match for match in headings if match["heading"] == self.heading]
        assert len(matching) == 1, f"{self.page.name} should have one heading {self.heading!r}"
        [start] = matching
        for following in headings[headings.index(start) + 1 :]:
            if len(following["level"]) <= len(start["level"]):
                return text[start.end() : following.start()]
        return text[start.end() :]


@dataclass(frozen=True, slots=True)
class File:
    """A file from a block with a title."""

    path: str
    text: str

    def write(self, folder: Path) -> None:
        path = folder / self.path
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(self.text, encoding="utf-8")


@dataclass(frozen=True, slots=True)
class Command:
    """A command and its output on the page."""

    line: str
    output: str

    def run(self, folder: Path, environment: Mapping[str, str]) -> None:
        """Run the command, and fail if it fails or if its output differs from the page.

        ``fluvial`` commands that need no shell run in this process, which is faster.
        """
        if self.line.startswith("fluvial ") and not _SHELL & set(self.line):
            result = Commands(environment, folder).run(*shlex.split(self.line)[1:])
            self.check(result.out if result.out.strip() else result.err)
        else:
            self.check(printed_by(self.line, folder, environment))

    def check(self, printed: str) -> None:
        """Assert that the printed text matches the page."""
        assert self.matches(printed), f"{self.line} printed\n{printed}\nbut the page shows\n{self.output}"

    def matches(self, printed: str) -> bool:
        """Return whether the printed text matches the page."""
        expected = ".*".join(re.escape(part) for part in re.split(rf"\n?{_WILDCARD}\n?", _normalized(self.output)))
        return re.fullmatch(expected, _normalized(printed), re.S) is not None


def printed_by(line: str, folder: Path, environment: Mapping[str, str], stdin: str = "") -> str:
    """Run a line in bash and return its stdout, or its stderr if stdout is empty. Fail if the command fails."""
    result = subprocess.run(
        ["bash", "-o", "pipefail", "-c", line], env=dict(environment), cwd=folder, input=stdin, capture_output=True,
        text=True, timeout=300,
    )  # fmt: skip
    assert result.returncode == 0, f"{line}\n{result.stdout}\n{result.stderr}"
    return result.stdout if result.stdout.strip() else result.stderr


def steps(page: Path | Section) -> Iterator[File | Command]:
    """Yield the files and commands of a page in their order."""
    for block in _FENCE.finditer(page.read_text(encoding="utf-8")):
        if title := _TITLE.search(block["info"]):
            yield File(title[1], block["body"])
        elif block["info"] == "console run":
            yield from _commands(block["body"])


def find_file(page: Path | Section, path: str) -> File:
    """Return the file of a page that has this title."""
    [file] = [step for step in steps(page) if isinstance(step, File) and step.path == path]
    return file


def tutorial_views() -> File:
    """Return the tutorial's ``views.sql``, on which the other guides build."""
    return find_file(DOCS / "getting-started.md", "views.sql")


def list_blocks(page: Path | Section, info: str) -> list[str]:
    """Return the texts of the blocks whose opening fence has exactly this info string, such as ``python``."""
    return [block["body"] for block in _FENCE.finditer(page.read_text(encoding="utf-8")) if block["info"] == info]


def _commands(block: str) -> Iterator[Command]:
    for part in re.split(r"^\$ ", block, flags=re.M)[1:]:
        line, _, output = re.sub(r" *\\\n *", " ", part).partition("\n")
        yield Command(line.strip(), output)


def _normalized(text: str) -> str:
    for pattern, placeholder in _VARYING:
        text = pattern.sub(placeholder, text)
    return text.strip()
