"""Changed copies of settings."""

from typing import Any

from fluvial.settings import Settings


def configured(settings: Settings, **sections: dict[str, Any]) -> Settings:
    """Return settings with some values of some sections changed."""
    changed = {name: getattr(settings, name).model_copy(update=values) for name, values in sections.items()}
    return settings.model_copy(update=changed)
