"""The plans that earlier releases gave a view, for tests that deploy one of them."""

from fluvial.stream_apps.declare.digest_suffixes import list_stored_forms


def in_version(view, version):
    """Return a view with the newest plan that the planner's versions up to some number gave it."""
    return view.released_plans[0].in_version(version)


def list_versions(view):
    """Return a view with the plan of each released version, the oldest first."""
    return view.released_plans[0].versions


def list_continued_digests(view):
    """Return the stored digests from which workers continue a view, without those of its variants."""
    plans = (view, *view.candidate_plans, *view.released_plans)
    return {digest for plan in plans for digest in list_stored_forms(plan.digest)}
