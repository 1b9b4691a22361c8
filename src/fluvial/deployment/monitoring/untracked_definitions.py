"""Finds the states in which an edit of Python code can go unnoticed, because their digests have no suffix.

Such a digest does not cover the classes and objects that a function uses: see `fluvial.stream_apps.declare.digest_suffixes`.
"""

from collections.abc import Iterable, Iterator

from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.format import Manifest
from fluvial.stream_apps.checkpoints.reading import read_all_checkpoints
from fluvial.stream_apps.declare.digest_suffixes import SUFFIX, remove_suffixes
from fluvial.stream_apps.plan.graph import Catalog


def read_current_manifests(settings: Settings) -> Iterator[Manifest]:
    """Yield the checkpoints that workers would continue. Blocking."""
    for stored in read_all_checkpoints(settings):
        if stored.place.generation == settings.worker.generation and not stored.place.is_seed:
            yield from (newest.manifest for newest in stored.complete()[:1])


def find_untracked_definitions(catalog: Catalog, manifests: Iterable[Manifest]) -> list[str]:
    """Return the views that use such definitions, and seem unchanged by a digest that does not cover them."""
    digests = ((view.name, version.digest) for view in catalog.views for version in view.deployable_plans)
    short_digests = [(name, remove_suffixes(digest)) for name, digest in digests if SUFFIX.search(digest)]
    if not short_digests:
        return []
    components = (component for manifest in manifests for component in manifest.values.get("components", {}).values())
    stored_digests = {component["fingerprint"] for component in components}
    return sorted({name for name, digest in short_digests if digest in stored_digests})
