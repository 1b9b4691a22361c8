import pytest

from support.sql_tables import MemoryStore, memory_database, random_rows


@pytest.fixture(scope="module")
def shared_store():
    return MemoryStore(random_rows())


@pytest.fixture
def store(shared_store):
    shared_store.forget()
    return shared_store


@pytest.fixture(scope="module")
def database(shared_store):
    with memory_database(shared_store) as database:
        yield database
