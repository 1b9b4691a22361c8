"""``fluvial lookups``: store and show the versions of lookup tables."""

import sys
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from fluvial.base.formats.parsing.timestamps import iso_from_ms, ms_from_datetime, parse_time
from fluvial.cli.import_ import parse_pairs, parse_zone_option, print_findings
from fluvial.cli.options import ConstantsOption, input_path
from fluvial.cli.settings import settings_and_catalog
from fluvial.pipelines.declare.lookups import DELETED
from fluvial.stream_apps.plan.lookups import LookupsError, find_lookup

if TYPE_CHECKING:
    import pyarrow as pa

    from fluvial.pipelines.declare.lookups import Lookup
    from fluvial.producers.convert.privacy import PrivacyRules
    from fluvial.settings import Settings
    from fluvial.stream_apps.plan.graph import Catalog

NameArgument = Annotated[str, typer.Argument(help="A declared lookup, e.g. meters.")]
KeyArgument = Annotated[str, typer.Argument(help="A key of the lookup, e.g. a meter.")]
AnyKeyArgument = Annotated[str | None, typer.Argument(help="A key of the lookup. [default: all]")]
ValidFromOption = Annotated[
    str, typer.Option(metavar="TIME", help="From when it applies to events: 2026-03-01T12:00:00Z, 2026-03-01, or -7d.")
]
Format = Literal["table", "csv", "json"]
FormatOption = Annotated[Format, typer.Option("--format", help="Output format; json has one object per line.")]


def register(app: typer.Typer) -> None:
    """Add the commands."""
    lookups = typer.Typer(no_args_is_help=True, help="Store and show the versions of lookup tables.")
    lookups.command("load")(load)
    lookups.command("set")(set_)
    lookups.command("delete")(delete)
    lookups.command("show")(show)
    lookups.command("history")(history)
    app.add_typer(lookups, name="lookups")


def load(
    name: NameArgument,
    files: Annotated[
        list[Path],
        typer.Argument(parser=input_path, help="Files, folders or archives, in the formats of `fluvial import`."),
    ],
    valid_from: Annotated[
        str, typer.Option(metavar="TIME", help="For lines without a column valid_from, or with an empty one.")
    ] = "1970-01-01",
    maps: Annotated[
        list[str] | None,
        typer.Option("--map", metavar="FIELD=COLUMN", help="Fill a field from a column of another name."),
    ] = None,
    constants: ConstantsOption = None,
    timezone: Annotated[
        str | None, typer.Option(help="Time zone of the file's times, e.g. Europe/Berlin or UTC.")
    ] = None,
    time_format: Annotated[str, typer.Option(help="Form of the times, as in `fluvial import`.")] = "auto",
    decimal: Annotated[
        Literal[".", ","] | None, typer.Option(help="Decimal separator. [default: only a point]")
    ] = None,
    sheet: Annotated[str | None, typer.Option(help="Sheet of a spreadsheet. [default: the first one]")] = None,
    encoding: Annotated[str | None, typer.Option(help="Encoding of a text file. [default: detected]")] = None,
    header_line: Annotated[
        int | None, typer.Option(min=1, help="Line of the column names. [default: detected]")
    ] = None,
    last_line_wins: Annotated[
        bool, typer.Option("--last-line-wins", help="Accept lines with the same key and time but other values.")
    ] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only count what would change.")] = False,
) -> None:
    """Store the versions in files.

    Each line has the key, all fields, and optionally valid_from and deleted. Versions that are stored already are skipped,
    and keys that the files lack stay as they are. If any line is invalid, nothing is stored.

    Example: fluvial lookups load meters meters.csv --timezone Europe/Berlin
    """
    from fluvial.pipelines.lookups.new_versions import FileRules, read_files
    from fluvial.pipelines.lookups.storing import compare_versions, store_versions
    from fluvial.pipelines.lookups.versions import read_history
    from fluvial.producers.convert.time_formats import check_format
    from fluvial.producers.convert.times import TimeRules
    from fluvial.producers.files.formats import FileOptions, open_sources
    from fluvial.producers.files.import_plan import ImportRequest
    from fluvial.producers.files.input_files import input_files
    from fluvial.producers.files.text_files import check_encoding

    settings, catalog, lookup = _find(name)
    times = TimeRules(None if timezone is None else parse_zone_option(timezone), time_format=check_format(time_format))
    columns, values = parse_pairs("--map", maps or ()), parse_pairs("--constant", constants or ())
    request = ImportRequest(columns, values, times=times, decimal=decimal)
    encoding = None if encoding is None else check_encoding(encoding)
    options = FileOptions(
        encoding=encoding, header_line=header_line, sheet=sheet, decimal=decimal, may_have_units=False
    )
    sources = open_sources(input_files(files), options)
    print_findings(sources)
    privacy = _read_privacy_rules(settings, catalog, lookup)
    versions, notes = read_files(
        lookup, sources, FileRules(request, _milliseconds(valid_from), privacy, last_line_wins)
    )
    for note in notes:
        typer.echo(f"Note: {note}", err=True)
    changes = compare_versions(lookup, read_history(settings, lookup), versions)
    if not dry_run:
        store_versions(settings, lookup, changes.versions)
    added = len(changes.versions) - changes.replacing
    summary = f"{added:,} new versions, {changes.replacing:,} replaced, {changes.unchanged:,} unchanged"
    typer.echo(f"{name}: {summary}{'; nothing was stored' if dry_run else ''}")


def set_(
    name: NameArgument,
    key: KeyArgument,
    fields: Annotated[
        list[str], typer.Argument(metavar="FIELD=VALUE...", help="The fields to change; FIELD= is null.")
    ],
    valid_from: ValidFromOption = "now",
) -> None:
    """Store a version of one key.

    Its other fields stay as they are at that time. It applies until the key's next version. If the time is in the past,
    workers correct the rows since then.

    Example: fluvial lookups set meters flat-2 building=south --valid-from 2026-03-30
    """
    from fluvial.pipelines.lookups.new_versions import parse_version
    from fluvial.pipelines.lookups.versions import effective_versions, valid_at

    settings, catalog, lookup = _find(name)
    texts, time_ms = parse_pairs("FIELD=VALUE", fields), _milliseconds(valid_from)
    if unknown := [field for field in texts if field not in lookup.fields]:
        raise LookupsError(f"lookup {name} has no field {unknown[0]!r}", hint=f"use {', '.join(lookup.fields)}")
    privacy = _read_privacy_rules(settings, catalog, lookup)
    version = parse_version(lookup, {**texts, lookup.key: key}, time_ms, privacy)
    stored = _read_history(settings, catalog, lookup, key)
    if len(before := valid_at(effective_versions(lookup, stored), time_ms)):
        for field in lookup.fields.keys() - texts.keys():
            version = version.set_column(version.column_names.index(field), field, before[field][-1:])
    _store(settings, lookup, stored, version)


def delete(name: NameArgument, key: KeyArgument, valid_from: ValidFromOption = "now") -> None:
    """End the validity of one key.

    Events from that time until the key's next version get no fields. Earlier ones keep theirs. To remove all versions of a
    person or device, use `fluvial erase`.

    Example: fluvial lookups delete meters flat-3 --valid-from 2026-04-01
    """
    from fluvial.pipelines.lookups.new_versions import parse_version

    settings, catalog, lookup = _find(name)
    privacy = _read_privacy_rules(settings, catalog, lookup)
    version = parse_version(lookup, {lookup.key: key, DELETED: "true"}, _milliseconds(valid_from), privacy)
    stored = _read_history(settings, catalog, lookup, key)
    _require_versions(stored, lookup, key)
    _store(settings, lookup, stored, version)


def show(
    name: NameArgument,
    key: AnyKeyArgument = None,
    at: Annotated[str, typer.Option(metavar="TIME", help="The time of an event: 2026-03-01T12:00:00Z or -7d.")] = "now",
    output: FormatOption = "table",
) -> None:
    """Show the versions that are valid at one time.

    Example: fluvial lookups show meters flat-2 --at 2026-03-29
    """
    from fluvial.pipelines.lookups.versions import effective_versions, valid_at

    time_ms = _milliseconds(at)
    settings, catalog, lookup = _find(name)
    stored = _read_history(settings, catalog, lookup, key)
    _require_versions(stored, lookup, key)
    versions = valid_at(effective_versions(lookup, stored), time_ms).drop_columns([DELETED])
    _print(versions, output)
    if not len(versions):
        typer.echo(f"No version is valid at {iso_from_ms(time_ms)}. `fluvial lookups history` lists all.", err=True)


def history(
    name: NameArgument,
    key: AnyKeyArgument = None,
    replaced: Annotated[
        bool,
        typer.Option("--replaced", help="Include replaced versions, and list all in the order in which they came."),
    ] = False,
    output: FormatOption = "table",
) -> None:
    """List all versions, with the times for which they are valid.

    `fluvial lookups load` reads the formats csv and json again.

    Example: fluvial lookups history meters flat-2
    """
    from fluvial.pipelines.lookups.versions import effective_versions

    settings, catalog, lookup = _find(name)
    stored = _read_history(settings, catalog, lookup, key)
    _require_versions(stored, lookup, key)
    _print(stored if replaced else effective_versions(lookup, stored), output)


def _find(name: str) -> "tuple[Settings, Catalog, Lookup]":
    from fluvial.pipelines.plan.graph import graph_of

    settings, catalog = settings_and_catalog()
    return settings, catalog, find_lookup(graph_of(catalog).lookups, name)


def _read_privacy_rules(settings: "Settings", catalog: "Catalog", lookup: "Lookup") -> "PrivacyRules":
    from fluvial.deployment.provision.key_fingerprints import claim_pseudonym_keys
    from fluvial.pipelines.lookups.preparation import private_field, version_privacy

    if private_field(settings.gateway, catalog, lookup) is not None:
        claim_pseudonym_keys(settings, catalog.event_topics)
    return version_privacy(settings.gateway, catalog, lookup)


def _milliseconds(text: str) -> int:
    return ms_from_datetime(parse_time(text, datetime.now(UTC)))


def _read_history(settings: "Settings", catalog: "Catalog", lookup: "Lookup", key: str | None) -> "pa.Table":
    """Return the stored versions of all keys, or of one and its pseudonyms."""
    import pyarrow as pa
    import pyarrow.compute as pc

    from fluvial.pipelines.lookups.preparation import private_field
    from fluvial.pipelines.lookups.versions import read_history
    from fluvial.producers.convert.accents import list_spellings
    from fluvial.producers.convert.privacy import stored_ids

    stored = read_history(settings, lookup)
    if key is None:
        return stored
    field = private_field(settings.gateway, catalog, lookup)
    ids = list_spellings(key) if field is None else stored_ids(settings.gateway, field, key)
    return stored.filter(pc.is_in(stored[lookup.key].cast(pa.string()), pa.array(ids)))


def _require_versions(stored: "pa.Table", lookup: "Lookup", key: str | None) -> None:
    if key is not None and not len(stored):
        raise LookupsError(
            f"lookup {lookup.name} has no {lookup.key} {key!r}",
            hint=f"`fluvial lookups show {lookup.name}` lists its keys",
        )


def _store(settings: "Settings", lookup: "Lookup", stored: "pa.Table", version: "pa.Table") -> None:
    """Store one version, and print all of its key."""
    import pyarrow as pa

    from fluvial.pipelines.lookups.storing import compare_versions, store_versions
    from fluvial.pipelines.lookups.versions import effective_versions

    store_versions(settings, lookup, compare_versions(lookup, stored, version).versions)
    _print(effective_versions(lookup, pa.concat_tables([stored.select(version.column_names), version])), "table")


def _print(table: "pa.Table", output: Format) -> None:
    from fluvial.base.output import tabular

    sys.stdout.flush()
    tabular.write(table, output, sys.stdout.buffer)
    sys.stdout.buffer.flush()
