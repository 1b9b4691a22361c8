"""The options that say how a file is read, which `import` and `infer` share."""

from collections.abc import Iterator
from typing import Annotated, Literal

import typer


def _check_delimiter(delimiter: str | None) -> str | None:
    if delimiter is not None and len(delimiter.encode()) != 1:
        raise typer.BadParameter("one character", param_hint="--delimiter")
    return delimiter


TimeFormatOption = Annotated[
    str,
    typer.Option(
        help="Form of the times: day-first, month-first, spreadsheet (day numbers), or a pattern as %d.%m.%Y %H:%M.",
    ),
]
DecimalOption = Annotated[
    Literal[".", ","] | None,
    typer.Option(help="Decimal separator; the other one then separates thousands. [default: only a point]"),
]
NullOption = Annotated[
    list[str] | None,
    typer.Option(help="A text that means null, instead of NA, null, - and others. In a table, also for texts."),
]
ExplodeOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="PATH",
        help="Read each item of a list as a row. Lists side by side: A,B or their object. Repeat it for inner lists.",
    ),
]
MemberOption = Annotated[
    str | None,
    typer.Option(metavar="PATTERN", help="Files to read in folders and archives, e.g. '*.csv'. [default: all]"),
]
SheetOption = Annotated[str | None, typer.Option(help="Sheet of a spreadsheet. [default: the first one with rows]")]
DelimiterOption = Annotated[
    str | None, typer.Option(callback=_check_delimiter, help="Separator of a CSV file. [default: detected]")
]
EncodingOption = Annotated[str | None, typer.Option(help="Encoding of a text file, e.g. cp1252. [default: Unicode]")]
HeaderLineOption = Annotated[int | None, typer.Option(min=1, help="Line of the column names. [default: detected]")]


def list_given_options(context: typer.Context, *omitted: str) -> Iterator[str]:
    """Yield the options of the command line that differ from their defaults, so that a suggestion can repeat them."""
    for parameter in context.command.params:
        value, name = context.params.get(parameter.name or ""), parameter.opts[0]
        if not name.startswith("--") or name in omitted or value is None or value == parameter.default:
            continue
        if isinstance(value, bool):
            yield name if value else parameter.secondary_opts[0]
            continue
        for text in map(str, value if isinstance(value, list | tuple) else [value]):
            yield from (f"{name}={text}",) if text.startswith("-") else (name, text)
