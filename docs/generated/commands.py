"""The reference of commands, generated from their functions."""

import inspect
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, get_args, get_origin, get_type_hints

import typer
from typer import Typer
from typer.models import ArgumentInfo

from fluvial.cli import build_app

from . import NOTE, cell

HEAD = f"""{NOTE}

# Commands

This page has the purpose, examples and all options of each command. `fluvial COMMAND --help` also explains how the command
works. Data goes to stdout, and progress and logs go to stderr. An argument in brackets is optional, and an argument or option
with … can be repeated.

| exit code | meaning |
|---|---|
| 0 | done; also a service that was stopped with Ctrl-C or SIGTERM |
| 1 | failed; `init`, `status`, `doctor`, `ledger` and `audit`: something is wrong; `compare`: rows differ |
| 2 | invalid arguments; `audit`: nothing could be verified |
| 3 | `apply`, `up`, `storage restore`, `erase`, `archive`: not finished |
| 3 | `import`, `feed ndjson`: a part of the input is left out, and the rest is published |
| 130 | interrupted with Ctrl-C |
"""
METAVARS = {str: "TEXT", int: "INTEGER", float: "NUMBER", Path: "PATH"}
# Fewer equal options are easier to read twice than to look up.
MIN_SHARED_OPTIONS = 2
# An option is described at the top of the page if so many commands describe it in the same words.
MIN_COMMANDS_OF_COMMON_OPTION = 4


@dataclass(frozen=True)
class Command:
    """A command as its function describes it."""

    name: str
    function: Callable[..., Any]

    @property
    def summary(self) -> str:
        """The first line of the help text."""
        return self._parts()[0].partition("\n")[0]

    @property
    def examples(self) -> list[str]:
        """The examples at the end of the help text, one line each."""
        return [" ".join(example.split()) for example in self._parts()[1:]]

    def _parts(self) -> list[str]:
        return (inspect.getdoc(self.function) or "").split("Example:")


def commands() -> list[Command]:
    """Return all commands in the order of the help. Subcommands follow the name of their group."""
    return list(_commands(build_app(), ""))


def _commands(app: Typer, group: str) -> Iterator[Command]:
    for registered in app.registered_commands:
        assert registered.callback is not None
        yield Command(group + (registered.name or registered.callback.__name__), registered.callback)
    for inner in app.registered_groups:
        assert inner.typer_instance is not None
        yield from _commands(inner.typer_instance, f"{group}{inner.name or inner.typer_instance.info.name} ")


def page() -> str:
    """Return the page."""
    rows_by_command = {command: list(_rows(command.function)) for command in commands()}
    common_rows = _find_common_options([row for rows in rows_by_command.values() for row in rows])
    lines = [HEAD, "## Common options\n", *_table(common_rows)]
    described_rows: dict[str, list[str]] = {}
    for command, all_rows in rows_by_command.items():
        rows = [row for row in all_rows if row not in common_rows]
        other_name, shared_rows = _find_shared_options(rows, described_rows)
        described_rows[command.name] = [row for row in rows if row not in shared_rows]
        references = [
            *_refer(shared_rows, f"As in [`{other_name}`](#fluvial-{other_name.replace(' ', '-')})."),
            *_refer([row for row in all_rows if row in common_rows], "See [above](#common-options)."),
        ]
        lines += _section(command, described_rows[command.name] + references)
    return "\n".join(lines)


def _find_common_options(rows: Sequence[str]) -> list[str]:
    """Return the rows of the options that many commands have. A name with several meanings gets its most frequent one."""
    common: dict[str, str] = {}
    for row, count in Counter(rows).most_common():
        if row.startswith("| `--") and count >= MIN_COMMANDS_OF_COMMON_OPTION:
            common.setdefault(_name(row), row)
    return list(common.values())


def _name(row: str) -> str:
    return row.split("`")[1]


def _refer(rows: Sequence[str], reference: str) -> list[str]:
    """Return one row that stands for some options which are described elsewhere, if there are any."""
    return [f"| {', '.join(f'`{_name(row)}`' for row in rows)} | {reference} |"] if rows else []


def _find_shared_options(rows: Sequence[str], described_rows: Mapping[str, Sequence[str]]) -> tuple[str, list[str]]:
    """Return the earlier command that describes most of these options in the same words, and their rows."""
    options = [row for row in rows if row.startswith("| `--")]
    shared_rows = {name: [row for row in options if row in others] for name, others in described_rows.items()}
    name = max(shared_rows, key=lambda name: len(shared_rows[name]), default="")
    return (name, shared_rows[name]) if name and len(shared_rows[name]) >= MIN_SHARED_OPTIONS else ("", [])


def _section(command: Command, rows: Sequence[str]) -> Iterator[str]:
    yield f"## fluvial {command.name}\n"
    yield f"{command.summary}\n"
    yield "```console"
    yield from (f"$ {example}" for example in command.examples)
    yield "```\n"
    yield from _table(rows)


def _table(rows: Sequence[str]) -> list[str]:
    return ["| parameter | meaning |", "|---|---|", *rows, ""] if rows else []


def _rows(function: Callable[..., Any]) -> Iterator[str]:
    hints = get_type_hints(function, include_extras=True)
    for name, parameter in inspect.signature(function).parameters.items():
        if hints[name] is typer.Context:
            continue
        kind, info = get_args(hints[name])[:2]
        if info.hidden:
            continue
        plain, many = _plain(kind)
        if isinstance(info, ArgumentInfo):
            shown = f"`{(info.metavar or name).upper().rstrip('.')}`{'…' if many else ''}"
            shown = shown if parameter.default is inspect.Parameter.empty else f"[{shown}]"
        else:
            declared = [d for d in (info.default, *(info.param_decls or ())) if isinstance(d, str)]
            names = declared or [f"--{name.replace('_', '-')}"]
            shown = ", ".join(f"`{n}`" for n in "/".join(names).split("/"))
            if plain is not bool:
                shown += f" {cell(info.metavar or _metavar(plain))}{'…' if many else ''}"
        text = info.help or ""
        if parameter.default not in (None, "", inspect.Parameter.empty) and not isinstance(parameter.default, bool):
            text += f" [default: {parameter.default}]"
        yield f"| {shown} | {cell(text)} |"


def _plain(kind: Any) -> tuple[Any, bool]:
    """Return a type without ``| None`` and ``list``, and whether it was a list."""
    if type(None) in get_args(kind):
        kind = next(a for a in get_args(kind) if a is not type(None))
    return (get_args(kind)[0], True) if get_origin(kind) is list else (kind, False)


def _metavar(plain: Any) -> str:
    return "|".join(f"`{a}`" for a in get_args(plain)) if get_origin(plain) is Literal else METAVARS[plain]
