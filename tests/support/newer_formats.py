"""Writes what a later release might store."""

from dataclasses import replace
from unittest.mock import patch

from fluvial.base.formats.versions import CHECKPOINT
from fluvial.stream_apps.checkpoints import format as checkpoint_format


def encode_newer_manifest() -> bytes:
    """Return an empty manifest of version 99."""
    with patch.object(checkpoint_format, "CHECKPOINT", replace(CHECKPOINT, newest=99)):
        return checkpoint_format.encode_manifest(checkpoint_format.Manifest(0, {}, {}))
