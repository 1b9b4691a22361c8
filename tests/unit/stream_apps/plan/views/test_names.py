"""The columns of a view can have any name."""

import pytest

from fluvial.base.cassandra.names import protect_name


@pytest.mark.parametrize(
    ("name", "identifier"),
    [("power", "power"), ("true", '"true"'), ("false", '"false"'), ("a\n", '"a\n"'), ('a"b', '"a""b"')],
)
def test_cql_quotes_all_but_plain_words(name, identifier):
    assert protect_name(name) == identifier
