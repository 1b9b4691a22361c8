"""A client has one user at a time, and is only kept for a short while."""

import weakref

from fluvial.base.transport.client_pool import ClientPool
from support.waiting import until


class Client:
    pass


def use_client(pool):
    lease = pool.lease("key", Client)
    lease.release()
    return weakref.ref(lease.client)


def test_client_is_reused_for_its_key_once_its_owner_is_gone():
    pool = ClientPool(reuse_seconds=600)
    with pool.enabled():
        owner = Client()
        first = pool.lease("key", Client)
        first.release_with(owner)
        assert not pool.lease("key", Client).is_reused
        del owner
        assert not pool.lease("other", Client).is_reused
        assert pool.lease("key", Client).client is first.client
        assert not pool.lease("key", Client).is_reused


def test_clients_are_only_kept_during_the_block():
    pool = ClientPool(reuse_seconds=600)
    with pool.enabled():
        find_client = use_client(pool)
        assert find_client() is not None
    assert find_client() is None
    assert use_client(pool)() is None


def test_idle_and_leased_clients_expire():
    pool = ClientPool(reuse_seconds=0.01)
    with pool.enabled():
        long_lease = pool.lease("key", Client)
        find_client = use_client(pool)
        until(lambda: find_client() is None, 60)
        long_lease.release()
        assert not pool.lease("key", Client).is_reused
