"""OpenStack's etcd3gw, over the JSON gateway."""
import os
from concurrent.futures import ThreadPoolExecutor, wait
from itertools import takewhile
from urllib.parse import urlsplit

import etcd3gw
from etcd3gw.exceptions import Etcd3Exception, WatchTimedOut

endpoint = urlsplit(os.environ["ENDPOINT"])
client = etcd3gw.client(host=endpoint.hostname, port=endpoint.port, timeout=10)


def refused(request, *arguments):
    """Returns the status and the body of the error with which the server answers the request."""
    try:
        result = request(*arguments)
    except Etcd3Exception as error:
        return f"{error} {error.detail_text}"
    raise AssertionError(f"succeeded with {result!r}")


def keys_and_values():
    assert client.put("gw/kv/a", "1") and client.put("gw/kv/b", b"\x00\xff")
    assert client.get("gw/kv/a") == [b"1"]
    [(value, metadata)] = client.get("gw/kv/b", metadata=True)
    assert (value, metadata["key"], metadata["version"]) == (b"\x00\xff", b"gw/kv/b", "1")
    found = client.get_prefix("gw/kv/", sort_order="descend", sort_target="key")
    assert [value for value, _ in found] == [b"\x00\xff", b"1"]
    assert (b"1", b"gw/kv/a") in [(value, metadata["key"]) for value, metadata in client.get_all()]
    assert client.delete("gw/kv/a") and not client.delete("gw/kv/a")
    assert client.delete_prefix("gw/kv/")
    assert client.get_prefix("gw/kv/") == []


def transactions():
    assert client.create("gw/txn", "1") and not client.create("gw/txn", "2")
    assert client.replace("gw/txn", "1", "2") and not client.replace("gw/txn", "1", "3")
    assert client.get("gw/txn") == [b"2"]


def errors():
    assert "etcdserver: key is not provided" in refused(client.put, "", "1")
    assert "Bad Request" in refused(lambda: client.get("gw", limit="many"))
    assert "Not Found" in refused(lambda: client.post(client.get_url("/kv/missing"), json={}))


def leases():
    lease = client.lease(ttl=60)
    client.put("gw/lease", "1", lease=lease)
    assert lease.keys() == [b"gw/lease"]
    assert 0 < lease.ttl() <= 60
    assert lease.refresh() == 60
    assert lease.revoke()
    assert client.get("gw/lease") == []
    assert lease.ttl() == lease.refresh() == -1
    assert "etcdserver: requested lease not found" in refused(lease.revoke)


def locks():
    with client.lock("gw") as lock:
        assert lock.is_acquired()
        assert lock.refresh() == 30
        assert not client.lock("gw").acquire()
    assert not lock.is_acquired()
    assert client.lock("gw").acquire()


def watches():
    # The watch must exist on the server once the library has the response's headers: it reports
    # nothing else.
    events, cancel = client.watch_prefix("gw/watch/", prev_kv=True)
    try:
        client.put("gw/watch/a", "1")
        client.delete("gw/watch/a")
        put, delete = next(events), next(events)
    finally:
        cancel()
    assert (put["kv"]["key"], put["kv"]["value"]) == (b"gw/watch/a", b"1")
    assert (delete["type"], delete["kv"]["key"]) == ("DELETE", b"gw/watch/a")
    assert delete["prev_kv"]["mod_revision"] == put["kv"]["mod_revision"]

    try:
        raise AssertionError(client.watch_once("gw/unchanged", timeout=0.2))
    except WatchTimedOut:
        pass
    with ThreadPoolExecutor() as pool:
        # watch_once does not tell when it watches, so write until it has seen an event.
        event = pool.submit(client.watch_once, "gw/once", timeout=20)
        while wait([event], timeout=0.1).not_done:
            client.put("gw/once", "1")
        assert event.result()["kv"]["value"] == b"1"


def large_watch_responses():
    # The library reads each HTTP chunk as one response. If it cannot, its watch ends without an error.
    def watched_keys(prefix, change, **options):
        events, cancel = client.watch_prefix(prefix, **options)
        with ThreadPoolExecutor() as pool:
            try:
                change()
                client.put(prefix + "end", "")
                keys = (event["kv"]["key"].decode().removeprefix(prefix) for event in events)
                return pool.submit(list, takewhile("end".__ne__, keys)).result(timeout=30)
            finally:
                cancel()

    for size in [20_000, 30_000, 1_000_000]:
        prefix = f"gw/large/{size}/"
        assert watched_keys(prefix, lambda: client.put(prefix + "a", "v" * size)) == ["a"]

    names = [f"{n:060}" for n in range(400)]
    for name in names:
        client.put("gw/many/" + name, "v" * 100)
    assert watched_keys("gw/many/", lambda: None, start_revision=1) == names
    client.delete("gw/many/end")
    assert watched_keys("gw/many/", lambda: client.delete_prefix("gw/many/"), prev_kv=True) == names


def members():
    status = client.status()
    [member] = client.members()
    assert member["ID"] == status["leader"] == status["header"]["member_id"]
    assert os.environ["ENDPOINT"] in member["clientURLs"]


for test in [keys_and_values, transactions, errors, leases, locks, watches, large_watch_responses, members]:
    print(test.__name__, flush=True)
    test()
