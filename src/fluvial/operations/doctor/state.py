"""The checks of `fluvial doctor` for what the workers have stored: checkpoints, rows, files and backups."""

from collections.abc import Iterator

from fluvial.base.archive.locations import file_client_at
from fluvial.base.archive.profiles import list_profiles
from fluvial.base.diagnostics.counts import count_of
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.deployment.monitoring.observations import Problem
from fluvial.deployment.monitoring.servers import TIMEOUT_SECONDS
from fluvial.deployment.snapshots.records import read_last_backup
from fluvial.errors import FluvialError
from fluvial.operations.doctor.kafka import count_workers
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.reading import read_newest_manifests
from fluvial.stream_apps.checkpoints.storage import LOST_HINT
from fluvial.stream_apps.declare.digest_suffixes import SUFFIX, remove_suffixes
from fluvial.stream_apps.plan.graph import Catalog


def check_saved_rows(settings: Settings, catalog: Catalog) -> Iterator[Problem]:
    """Return the views of whose frozen rows Cassandra has the only copy. Blocking."""
    from fluvial.deployment.stores.saved_views import SavedViews  # loads numba

    try:
        gaps = SavedViews(settings, catalog.select_views(settings.worker.pipelines)).find_gaps()
    except FluvialError as e:
        yield Problem(e.message, e.hint, "it is unknown whether frozen rows are saved", "stores")
        return
    remedy = "run `fluvial apply`" if settings.storage.url else "set it for all services, then run `fluvial apply`"
    for gap in dict.fromkeys(gaps.values()):
        names = ", ".join(name for name in gaps if gaps[name] == gap)
        problem = f"the frozen rows of {names} are not saved: {gap}"
        yield Problem(problem, remedy, "they would be lost with Cassandra", "stores")


def check_functions(settings: Settings, catalog: Catalog) -> Iterator[Problem]:
    """Return the views whose checkpoints would not show every edit of their Python code. Blocking."""
    if names := find_untracked_definitions(settings, catalog):
        yield Problem(
            f"the checkpoints of {', '.join(names)} do not cover the classes and objects that functions use",
            "edit nothing until workers of this release have run. If you made such an edit before, "
            "then raise the function's `version`, or rebuild the view",
            "releases up to 0.4 missed edits of these, so rows may come from older code",
            "functions",
        )


def find_untracked_definitions(settings: Settings, catalog: Catalog) -> list[str]:
    """Return the views whose stored digests have no suffix, which would cover the classes and objects that functions use."""
    views = (view for view in catalog.views if SUFFIX.search(view.digest))
    digests = ((view.name, plan.digest) for view in views for plan in (view, *view.released_plans))
    short_digests = [(name, remove_suffixes(digest)) for name, digest in digests if SUFFIX.search(digest)]
    if not short_digests:
        return []
    manifests = (manifest for place, manifest in read_newest_manifests(settings).items() if not place.is_seed)
    stored = {one["fingerprint"] for manifest in manifests for one in manifest.values.get("components", {}).values()}
    return sorted({name for name, digest in short_digests if digest in stored})


def check_storage(settings: Settings) -> Iterator[Problem]:
    """Return whether ``storage.url`` works, and has the files of the checkpoints in their sizes. Blocking."""
    from fluvial.operations.backups.checking import FileChecker, find_needed_files  # loads numba
    from fluvial.stream_apps.checkpoints.opening import open_checkpoints

    store = open_checkpoints(settings)
    store.check_storage()
    storage = store.storage
    if storage is None:
        why = "the brokers' disks grow with the tables, and there are neither snapshots for an undo nor backups"
        yield Problem("Kafka holds the files of tables and views", "set storage.url", why, "storage", "note")
        return
    try:
        storage.probe()
    except FluvialError as e:
        yield Problem(e.message, e.hint, "workers, `apply` and `erase` write there", "storage")
    files = {file.name: file for _, file in find_needed_files(settings, store)}
    sizes = storage.list_sizes(storage.root)
    suspects = [file for name, file in files.items() if storage.owns(name) and sizes.get(name) != file.stored_bytes]
    if problem := next(filter(None, map(FileChecker().find_problem, suspects)), ""):
        more = f" ({len(suspects) - 1} more; `fluvial storage verify` names them)" if len(suspects) > 1 else ""
        yield Problem(problem + more, LOST_HINT, "what reads it fails", "storage", "error")
    elif problem := next(iter(FileChecker().find_damaged_lists(storage).values()), ""):
        yield Problem(problem, LOST_HINT, "backups and other tools read the lists", "storage", "error")
    else:
        yield Problem(f"{sum(sizes.values()) / 1e6:,.1f} MB in {storage}", area="storage", level="ok")
    workers = count_workers(settings, KafkaAdmin.connect(settings.kafka, TIMEOUT_SECONDS))
    yield from check_cache(settings, sum(file.stored_bytes for file in files.values()), workers)
    yield _check_backup(settings)
    if moving := sum(not storage.owns(name) for name in files):
        what = f"{count_of(moving, 'file')} still in Kafka, or in the folder of a replaced checkpoint topic"
        yield Problem(what, "let workers run: they move them", "their tables cannot be backed up", "storage", "note")
    for other in storage.list_other_deployments():
        yield Problem(
            f"{other} is of another cluster, or of a replaced checkpoint topic",
            "in the latter case, delete it once `fluvial storage backup` has copied all tables",
            "erasures don't reach it",
            "storage",
            "note",
        )


def check_cache(settings: Settings, stored_bytes: int, workers: int) -> Iterator[Problem]:
    """Compare the size of the files of tables and views with the disk caches of the running workers."""
    stored_mb = stored_bytes / 1e6
    cache_mb = workers * settings.worker.view_disk_mb
    if workers and stored_mb > cache_mb:
        yield Problem(
            f"tables and views have {stored_mb:,.0f} MB, and the workers cache {cache_mb:,} MB",
            "if fluvial_cache_misses_total keeps growing, raise worker.view_disk_mb "
            "(in the chart, services.worker.cache.gigabytes)",
            "views are slower if they often need evicted files",
            "cache",
            "note",
        )


def _check_backup(settings: Settings) -> Problem:
    backup = read_last_backup(settings)
    remedy = "run `fluvial storage backup TARGET` regularly"
    if backup is None:
        return Problem("none is known", remedy, "the storage may have the only copy of the tables", "backup", "note")
    hours = max(settings.clients.wall_clock() - backup.complete_through_ms / 1_000, 0) / 3_600
    what = f"the last is {hours:,.1f} hours old: snapshot {backup.snapshot_id}"
    if 0 <= settings.kafka.retention_hours < hours:
        return Problem(what, remedy, "Kafka deletes records that it lacks", "backup")
    return Problem(what, area="backup", level="ok")


def check_profiles() -> Iterator[Problem]:
    """Return whether the URL of each profile can be listed. It writes nothing, since deletions may be forbidden. Blocking."""
    for profile in list_profiles():
        try:
            file_client_at(profile.url).folders("")
        except OSError as error:
            problem = f"cannot list {profile.url}: {error}"
            remedy = f"check the variables {profile.name_variable('…')}"
            yield Problem(problem, remedy, "backups, archives or tables there cannot be used", "storage", "error")
        else:
            yield Problem(f"{profile.url} answers, with the profile {profile.name}", area="storage", level="ok")
