"""Compaction strategies of new tables: Cassandra 4 lacks the unified one, and Astra has no other."""

from typing import Any

import pytest
from cassandra.protocol import ConfigurationException

from fluvial.deployment.provision.tables import change_schema, list_migrations, statements

UNIFIED = "UnifiedCompactionStrategy"
SIZE_TIERED = "SizeTieredCompactionStrategy"
SHIPPED = [statement for migration in list_migrations() for statement in statements(migration.text)]


class Session:
    """A server that rejects the statements with a certain word, and records the others."""

    def __init__(self, unknown_word: str) -> None:
        self.unknown_word = unknown_word
        self.accepted: list[str] = []

    def execute(self, query: str, parameters: Any = None, timeout: float = 0) -> None:
        if self.unknown_word in query:
            error = ConfigurationException(ConfigurationException.error_code, f"unknown: {self.unknown_word}", None)
            raise error.to_exception()
        self.accepted.append(query)


@pytest.mark.parametrize(("missing", "used"), [(UNIFIED, SIZE_TIERED), (SIZE_TIERED, UNIFIED)])
def test_shipped_tables_use_a_strategy_that_the_server_has(missing: str, used: str) -> None:
    session = Session(missing)
    for statement in SHIPPED:
        change_schema(session, statement)
    assert [used in statement for statement in session.accepted] == [UNIFIED in statement for statement in SHIPPED]
    assert not any("scaling_parameters" in statement for statement in session.accepted if SIZE_TIERED in statement)


def test_other_errors_of_a_statement_are_raised() -> None:
    for statement in SHIPPED:
        with pytest.raises(ConfigurationException, match="unknown: colour"):
            change_schema(Session("colour"), f"{statement} AND colour = 1")
