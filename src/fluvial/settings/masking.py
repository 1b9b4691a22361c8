"""Masks the secrets among the settings for ``fluvial config``, and lists them so that logs can mask them too."""

import json
from typing import Any

from pydantic import BaseModel, SecretStr

from fluvial.secret_texts import MASKED, mask_credentials
from fluvial.settings.services import Settings


def masked(settings: Settings) -> dict[str, Any]:
    """Return the settings as plain data, with all secrets masked."""
    dumped: dict[str, Any] = json.loads(settings.model_dump_json(), object_hook=_masked_urls)
    return dumped


def _masked_urls(values: dict[str, Any]) -> dict[str, Any]:
    if url := values.get("webhook_url"):  # those of chat services contain a token
        values = {**values, "webhook_url": f"{'/'.join(url.split('/')[:3])}/{MASKED}"}
    return {name: mask_credentials(value) if isinstance(value, str) else value for name, value in values.items()}


def secrets_of(section: BaseModel) -> tuple[str, ...]:
    """Return all passwords and keys in some settings, to be masked in logs."""
    found: list[str] = []
    for name in type(section).model_fields:
        value = getattr(section, name)
        if isinstance(value, SecretStr):
            found.append(value.get_secret_value())
        elif isinstance(value, BaseModel):
            found += secrets_of(value)
    return tuple(found)
