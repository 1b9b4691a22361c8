"""Puts the declaration files of a snapshot back, for an undo. All functions block.

Only files that the present settings name are written. The paths in a snapshot may be of another machine, so they only serve to
find the counterpart of each file.
"""

import logging
import os
import shutil
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path

from fluvial.base.transport.deployment import read_deployment
from fluvial.deployment.snapshots.model import Snapshot
from fluvial.errors import FluvialError, PipelineError, SchemaError, SettingsError, StorageError
from fluvial.operations.backups.undo import list_other_declarations
from fluvial.settings import Settings
from fluvial.stream_apps.plan.applied import describe_declarations, list_sql_sources
from fluvial.stream_apps.plan.applied_loading import (
    load_proposed_catalog,
    read_proposed_declarations,
    with_generated_sql,
    with_sql,
)
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.loading import (
    forget_python_file,
    list_python_files,
    list_sql_files,
    plan_declarations,
    read_files,
)
from fluvial.stream_apps.plan.upgrade import GENERATED_FILE

log = logging.getLogger(__name__)

# What a file may have in common with its counterpart, the most certain first.
_FEATURES: Sequence[Callable[[Path], object]] = (
    lambda path: path,
    lambda path: path.parts[-2:],
    lambda path: path.name,
    lambda path: path.suffix.lower(),
)


@contextmanager
def use_declarations_of(
    settings: Settings, snapshot: Snapshot, tell: Callable[[str], None], ask: Callable[[str], None] | None
) -> Iterator[Catalog]:
    """Yield declarations that include those of a snapshot. If the present files lack any, replace these, unless ``ask`` raises.

    The user's files are put back if the block fails before it has begun a rebuild, as when its plan is declined or refused.

    Raises:
        StorageError: the files cannot be replaced. Those of the snapshot are in a new folder then.
    """
    present, problem = load_and_compare(settings, snapshot)
    if present is not None and not problem:
        yield present
        return
    paths = [*list_sql_files(settings), *list_python_files(settings)]
    counterparts = match_files(paths, [name for name in snapshot.declarations if name != GENERATED_FILE])
    contents = {path: _encode(snapshot.declarations[name]) for path, name in counterparts.items()}
    contents = {path: content for path, content in contents.items() if _read(path) != content}
    if not contents:
        raise _refuse(snapshot, problem)
    tell(f"Your files do not fit the snapshot: {problem}.")
    if read_only_paths := [path for path in contents if not _is_writable(path)]:
        raise _refuse(snapshot, f"{read_only_paths[0]} or its directory is read-only")
    copies = {path: _name_copy(path) for path in contents if path.exists()}
    for path in contents:
        fate = f"Yours is kept as {copies[path]}" if path in copies else "It is missing now"
        tell(f"{path} gets its old text. {fate}.")
    if ask is not None:
        ask("Put the old files back?")
    rebuilds = read_deployment(settings).rebuilds
    with ExitStack() as rollback:
        for path, content in contents.items():
            try:
                if path in copies:
                    shutil.copy2(path, copies[path])
                rollback.callback(_revert_file, path, content, copies.get(path), tell)
                _write(path, content)
            except OSError as error:
                raise _refuse(snapshot, f"cannot write {error.filename or path}: {error.strerror}") from None
        old, problem = load_and_compare(settings, snapshot)
        if old is None or problem:
            raise _refuse(snapshot, f"also with the old text of {', '.join(map(str, contents))}, {problem}")
        if added := [name for name in _list_names(present) if name not in _list_names(old)]:
            tell(
                f"The old files lack {', '.join(added)}, which will get no more changes. Their rows stay. "
                "To keep them running, decline the plan, and take only the mistake out of your files."
            )
        if any(path.suffix == ".py" for path in contents):
            tell("Workers on other machines need the Python files too, before the plan is carried out.")
        try:
            yield old
        except BaseException:
            with suppress(FluvialError):
                if read_deployment(settings).rebuilds != rebuilds:  # the next `apply` must continue with them
                    rollback.pop_all()
            raise
        rollback.pop_all()


def match_files(paths: Sequence[Path], snapshot_names: Collection[str]) -> dict[Path, str]:
    """Return the counterpart of each present file that shares one of the `_FEATURES` with exactly one old file."""
    counterparts: dict[Path, str] = {}
    for describe in _FEATURES:
        free_paths = [path for path in paths if path not in counterparts]
        free_names = [name for name in snapshot_names if name not in counterparts.values()]
        for path in free_paths:
            rivals = [other for other in free_paths if describe(other) == describe(path)]
            names = [name for name in free_names if describe(Path(name)) == describe(path)]
            if len(rivals) == len(names) == 1:
                counterparts[path] = names[0]
    return counterparts


def load_and_compare(settings: Settings, snapshot: Snapshot) -> tuple[Catalog | None, str]:
    """Return the present declarations if they are valid, and why they do not include those of the snapshot.

    A machine without SQL files takes those of the snapshot.
    """
    try:
        catalog = load_proposed_catalog(settings)
        sources = list_sql_sources(snapshot.declarations) if any(list_other_declarations(snapshot, catalog)) else ()
        if sources and (files := read_files(settings)).has_only_functions:
            catalog = plan_declarations(settings, with_sql(files, sources))
        elif generated := [
            source for source in sources if source.file == GENERATED_FILE
        ]:  # the deployment may have lost it
            catalog = plan_declarations(settings, with_generated_sql(read_proposed_declarations(settings), generated))
    except (SettingsError, PipelineError, SchemaError) as error:
        return None, error.message
    differences = ", ".join(list_other_declarations(snapshot, catalog))
    if not differences:
        return catalog, ""
    # After an upgrade, the same texts may have other digests.
    texts = sorted(snapshot.declarations.values())
    if not texts or texts != sorted(describe_declarations(settings, catalog).files.values()):
        return catalog, f"it has another declaration of {differences}"
    log.warning("workers had another version of %s than the snapshot's files; check the plan", differences)
    return catalog, ""


def _list_names(catalog: Catalog | None) -> list[str]:
    if catalog is None:
        return []
    return [*(f"table {name}" for name in catalog.tables), *(f"view {view.name}" for view in catalog.views)]


def _encode(text: str) -> bytes:
    return text.encode(errors="surrogateescape")


def _read(path: Path) -> bytes | None:
    try:
        return path.read_bytes()
    except OSError:
        return None


def _is_writable(path: Path) -> bool:
    return all(os.access(one, os.W_OK) for one in (path, path.parent) if one.exists())


def _name_copy(path: Path) -> Path:
    names = (path.with_name(f"{path.name}.before-undo-{number}") for number in count(1))
    return next(name for name in names if not os.path.lexists(name))


def _write(path: Path, content: bytes) -> None:
    """Write a file in place, which keeps its owner and mode, and also works through a link or a mount of this one file."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
    forget_python_file(path)


def _revert_file(path: Path, written: bytes, copy: Path | None, tell: Callable[[str], None]) -> None:
    """Take `_write` back, also if that has failed halfway. An edit of the user since then stays."""
    content = _read(path)
    if content is None or not written.startswith(content):
        return
    try:
        if copy is not None:
            _write(path, copy.read_bytes())
        (copy or path).unlink()
    except OSError as error:
        log.warning("cannot revert %s: %s", path, error.strerror)
    else:
        tell(f"{path} is as it was before this command.")


def _refuse(snapshot: Snapshot, problem: str) -> StorageError:
    advice = _export_declarations(snapshot.declarations, Path(f"snapshot-{snapshot.summary.id}"))
    return StorageError(
        f"nothing was restored, because your files do not fit the snapshot: {problem}",
        hint=f"{advice}; then repeat this command",
    )


def _export_declarations(texts: Mapping[str, str], folder: Path) -> str:
    """Write the declarations of a snapshot into a folder of their own, and return what the user must do with them."""
    if not texts:
        return "take the declarations of that time from version control, because the snapshot has none"
    names = [Path(name).name for name in texts]
    if len(set(names)) < len(names):
        names = [f"{number}-{name}" for number, name in enumerate(names, 1)]
    try:
        folder.mkdir(exist_ok=True)
        for name, text in zip(names, texts.values(), strict=True):
            if not (folder / name).exists():
                (folder / name).write_bytes(_encode(text))
    except OSError as error:
        return f"change to a writable directory, because its files cannot be written to {folder} ({error.strerror})"
    paths = ",".join(str(folder / name) for name in names)
    return f"give its files to this command, as with worker.declarations={paths}"
