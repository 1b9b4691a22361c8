"""Released import path of `fluvial.producers.convert.privacy`."""

from fluvial.producers.convert.privacy import pseudonym_keys

__all__ = ["pseudonym_keys"]
