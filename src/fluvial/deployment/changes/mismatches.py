"""Why a service cannot run a declaration with the recorded rebuild. Each function returns "" if it finds no reason."""

from collections.abc import Mapping

from fluvial.base.transport.deployment import APPLY_HINT, PipelineRebuild, Rebuild
from fluvial.deployment.changes import ChangeError


def describe_unavailable(rebuild: Rebuild) -> str:
    """Return why no declaration can run now."""
    if rebuild.status == "removed":
        return "it was removed from the deployment"
    if rebuild.is_waiting:
        return "`fluvial apply` is preparing its rebuild"
    return ""


def compare_digests(name: str, digest: str, rules: Mapping[str, str], rebuild: Rebuild) -> str:
    """Return why the declaration with this digest cannot. ``rules`` has the digests of its alert rules.

    Raises:
        ChangeError: it is neither the deployed one nor an earlier one.
    """
    deployed_rules = rebuild.rules if isinstance(rebuild, PipelineRebuild) else {}
    differing = {own for rule, own in rules.items() if deployed_rules.get(rule, own) != own}
    differing |= {digest} - {rebuild.digest}
    if not differing and (deployed_rules.keys() <= rules.keys() or not rebuild.is_unfinished):
        return ""
    if rebuild.is_unfinished or differing <= set(rebuild.earlier_digests):
        return "another declaration of it is deployed"
    raise ChangeError(f"{name} has changed since the last `fluvial apply`", hint=APPLY_HINT)
