"""The reference of commands, generated from their functions."""

import inspect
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

`fluvial COMMAND --help` shows the same text. Data goes to stdout, progress and logs to stderr.
If an option has two names, both work.

| exit code | meaning |
|---|---|
| 0 | done; also a service that was stopped with Ctrl-C or SIGTERM |
| 1 | failed; `init`, `status`, `doctor` and `audit`: something is wrong; `compare`: rows differ |
| 2 | invalid arguments; `audit`: nothing could be verified |
| 3 | `apply`, `up`, `storage restore`, `erase`, `archive`: not finished. `replay`, `promote`: no sink has written the rows |
| 3 | `import`, `feed ndjson`: a part of the input is left out, and the rest is published |
| 130 | interrupted with Ctrl-C |
"""
METAVARS = {str: "TEXT", int: "INTEGER", float: "NUMBER", Path: "PATH"}
# Fewer equal options are easier to read twice than to look up.
MIN_SHARED_OPTIONS = 4


@dataclass(frozen=True)
class Command:
    """A command as its function describes it."""

    name: str
    function: Callable[..., Any]

    @property
    def description(self) -> str:
        """The help text without its examples."""
        return self._parts()[0].strip()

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
    lines = [HEAD]
    described_rows: dict[str, list[str]] = {}
    for command in commands():
        rows = list(_rows(command.function))
        other_name, shared_rows = _find_shared_options(rows, described_rows)
        described_rows[command.name] = [row for row in rows if row not in shared_rows]
        lines += _section(command, described_rows[command.name])
        if shared_rows:
            options = ", ".join(f"`{row.split('`')[1]}`" for row in shared_rows)
            lines.append(f"As in [`fluvial {other_name}`](#fluvial-{other_name.replace(' ', '-')}): {options}.\n")
    return "\n".join(lines)


def _find_shared_options(rows: Sequence[str], described_rows: Mapping[str, Sequence[str]]) -> tuple[str, list[str]]:
    """Return the earlier command that describes most of these options in the same words, and their rows."""
    options = [row for row in rows if row.startswith("| `--")]
    shared_rows = {name: [row for row in options if row in others] for name, others in described_rows.items()}
    name = max(shared_rows, key=lambda name: len(shared_rows[name]), default="")
    return (name, shared_rows[name]) if name and len(shared_rows[name]) >= MIN_SHARED_OPTIONS else ("", [])


def _section(command: Command, rows: Sequence[str]) -> Iterator[str]:
    yield f"## fluvial {command.name}\n"
    yield f"{command.description}\n"
    yield "```console"
    yield from (f"$ {example}" for example in command.examples)
    yield "```\n"
    if rows:
        yield "| argument or option | meaning |"
        yield "|---|---|"
        yield from rows
        yield ""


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
            required = parameter.default is inspect.Parameter.empty
            shown = f"`{(info.metavar or name).upper().rstrip('.')}`{' …' if many else ''}{'' if required else ' (optional)'}"
        else:
            declared = [d for d in (info.default, *(info.param_decls or ())) if isinstance(d, str)]
            names = declared or [f"--{name.replace('_', '-')}"]
            shown = ", ".join(f"`{n}`" for n in "/".join(names).split("/"))
            if plain is not bool:
                shown += f" {cell(info.metavar or _metavar(plain))}{' (repeatable)' if many else ''}"
        text = info.help or ""
        if parameter.default not in (None, inspect.Parameter.empty) and not isinstance(parameter.default, bool):
            text += f" [default: {parameter.default}]"
        yield f"| {shown} | {cell(text)} |"


def _plain(kind: Any) -> tuple[Any, bool]:
    """Return a type without ``| None`` and ``list``, and whether it was a list."""
    if type(None) in get_args(kind):
        kind = next(a for a in get_args(kind) if a is not type(None))
    return (get_args(kind)[0], True) if get_origin(kind) is list else (kind, False)


def _metavar(plain: Any) -> str:
    return " or ".join(f"`{a}`" for a in get_args(plain)) if get_origin(plain) is Literal else METAVARS[plain]
