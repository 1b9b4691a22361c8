"""Only texts that were encoded twice are repaired."""

import pytest

from fluvial.producers.convert.mojibake import repair_text


@pytest.mark.parametrize("text", ["vì…”", "é…”", "café\xa0»", "così…»,", "váš…", "llegó…”»", "PÅ”", "IRMÃ”"])
def test_accent_before_punctuation_is_correct(text):
    assert repair_text(text) == text


@pytest.mark.parametrize("text", ["Nguyễn", "vì…", "셔츠", "雨", "TV를", "ok✅", "Są", "ACCIÓN", "MALMÖ"])
def test_similar_damage_is_repaired(text):
    assert repair_text(text.encode().decode("cp1252")) == text
