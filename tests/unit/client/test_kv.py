"""The key-value store, through both clients."""

import inspect
from collections.abc import Callable
from typing import Any

import pytest

from rdzv.blocking import Client
from rdzv.errors import GenerationEnded, InternalServerError, NotANumber, WaitTimeout
from rdzv.kv import AsyncKv, Kv
from rdzv.operations import KeyEntry, Swapped
from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from tests.unit.client.fake_server import FENCE, FakeServer

Call = Callable[..., Any]


@pytest.fixture
def kv(client: Client) -> Kv:
    return client.join().kv


def test_both_classes_have_the_same_calls_with_the_same_arguments() -> None:
    def calls(of: type) -> dict[str, str]:
        members = inspect.getmembers(of, inspect.isfunction)
        return {name: str(inspect.signature(call)) for name, call in members if name[0] != "_"}

    assert calls(Kv) == calls(AsyncKv)
    assert len(calls(Kv)) >= 13
    for name in calls(Kv):
        assert inspect.iscoroutinefunction(getattr(AsyncKv, name)), name
        assert getattr(Kv, name).__doc__, name
        assert getattr(AsyncKv, name).__doc__, name


def test_keys_of_a_generation_carry_its_fence_and_those_of_the_run_none(
    server: FakeServer, client: Client, kv: Kv
) -> None:
    kv.set("a", "1")
    client.kv.set("a", "1")
    assert [ask.fence for ask in server.all(msg.KvSet)] == [FENCE, None]
    client.kv.check(["a"])
    client.kv.add("n")
    client.kv.cas("a", None, "x")
    client.kv.delete("a")
    kinds = (msg.KvCheck, msg.KvAdd, msg.KvCas, msg.KvDelete)
    asks = [m for _, m in server.got if isinstance(m, kinds)]
    assert [ask.fence for ask in asks] == [None] * 4


def test_only_a_swap_that_took_place_is_true(kv: Kv) -> None:
    assert [bool(kv.cas("lock", None, name)) for name in "ab"] == [True, False]


def test_set_and_get(kv: Kv) -> None:
    assert [kv.set("a", "t\u00e4xt"), kv.set("b", b"\0\xff")] == [1, 2]
    assert kv.get("a") == b"t\xc3\xa4xt"
    assert kv.get("b", timeout=0) == b"\0\xff"
    assert kv.entry("b") == KeyEntry("b", 2, 2, b"\0\xff")


def test_an_empty_value_is_a_value(kv: Kv) -> None:
    kv.set("empty", b"")
    assert kv.get("empty") == b""
    assert kv.entry("empty") == KeyEntry("empty", 1, 0, b"")


def test_the_timeout_is_sent_to_the_server(server: FakeServer, kv: Kv) -> None:
    server.values = {"a": b"1", "b": b"2"}
    kv.get("a", timeout=1.5)
    kv.entry("a", timeout=0)
    kv.wait(iter(["a", "b"]), timeout=2)
    kv.multi_get(["a"], timeout=3)
    kv.get("a")
    assert [ask.timeout_ms for ask in server.all(msg.KvGet)] == [1500, 0, 300_000]
    assert server.all(msg.KvWait) == [msg.KvWait(fence=FENCE, keys=["a", "b"], timeout_ms=2000)]
    assert [ask.timeout_ms for ask in server.all(msg.KvMultiGet)] == [3000]


def test_check_is_true_if_all_are_there(server: FakeServer, kv: Kv) -> None:
    server.values = {"a": b"1", "b": b""}
    assert kv.check(["a", "b"]) is True
    assert kv.check(["a", "c"]) is False


def test_an_empty_key_list_sends_no_request(server: FakeServer, kv: Kv) -> None:
    before = len(server.got)
    assert kv.check([]) is True
    kv.wait([])
    assert kv.multi_get([]) == []
    assert kv.delete() == 0
    assert [type(m) for _, m in server.got[before:] if not isinstance(m, msg.Heartbeat)] == []


@pytest.mark.parametrize(
    ("call", "text"),
    [
        (lambda kv: kv.set("", b""), "key must not be empty"),
        (lambda kv: kv.set("k" * 1025, b""), "1025 characters; the limit is 1024"),
        (lambda kv: kv.get("k" * 1025), "1025 characters; the limit is 1024"),
        (lambda kv: kv.append("", b""), "key must not be empty"),
        (lambda kv: kv.cas("", None, b""), "key must not be empty"),
        (lambda kv: kv.wait(["a", ""]), "key must not be empty"),
        (lambda kv: kv.check(["k"] * 16_385), "16385 keys at once; it must be 1 to 16384"),
        (lambda kv: kv.multi_get(["k"] * 16_385), "16385 keys at once"),
        (lambda kv: kv.delete(*["k"] * 16_385), "16385 keys at once"),
        (lambda kv: kv.multi_set([], []), "0 keys at once"),
        (lambda kv: kv.multi_set(["a"], ["1", "2"]), "1 keys and 2 values"),
        (lambda kv: kv.add("n", 1 << 63), "a counter has 64 bits"),
        (lambda kv: kv.count("k" * 1025), "the prefix 'kkk"),
        (lambda kv: kv.list("k" * 1025), "the prefix 'kkk"),
        (lambda kv: kv.set("k", b"x" * (1 << 21)), "exceed the limit"),
        (lambda kv: kv.set("\ud800", b""), "surrogates not allowed"),
    ],
)
def test_a_wrong_argument_is_named_and_never_reaches_the_server(
    server: FakeServer, kv: Kv, call: Call, text: str
) -> None:
    before = len(server.got)
    with pytest.raises(ValueError, match=text):
        call(kv)
    assert [type(m) for _, m in server.got[before:] if not isinstance(m, msg.Heartbeat)] == []
    kv.set("k", b"it goes on")
    assert len(server.peers) == 1


def test_any_timeout_can_be_sent(server: FakeServer, kv: Kv) -> None:
    server.values = {"k": b""}
    for timeout in (float("inf"), 1e12, -1.0, 0.0004):
        kv.get("k", timeout)
    ten_years_ms = 10 * 365 * 24 * 3600 * 1000
    assert [ask.timeout_ms for ask in server.all(msg.KvGet)] == [ten_years_ms, ten_years_ms, 0, 0]


def test_add_defaults_to_one(kv: Kv) -> None:
    assert [kv.add("n"), kv.add("n", 5), kv.add("n", -7)] == [1, 6, -1]


def test_append_returns_the_length(kv: Kv) -> None:
    assert [kv.append("l", "ab"), kv.append("l", b"c")] == [2, 3]
    assert kv.get("l") == b"abc"


def test_delete_counts_those_that_were_there(kv: Kv) -> None:
    kv.multi_set(["a", "b"], ["1", "2"])
    assert kv.delete("a", "b", "c") == 2
    assert kv.delete("a") == 0


def test_compare_and_set_by_value(server: FakeServer, kv: Kv) -> None:
    assert kv.cas("k", None, "1") == Swapped(True, b"1", 1)
    assert kv.cas("k", None, "2") == Swapped(False, b"1", 1)
    assert kv.cas("k", b"1", "2") == Swapped(True, b"2", 2)
    assert kv.cas("k", "1", "3") == Swapped(False, b"2", 2)
    asks = server.all(msg.KvCas)
    assert [ask.expected for ask in asks] == [None, None, b"1", b"1"]
    assert {ask.revision for ask in asks} == {None}


def test_compare_and_set_by_revision(server: FakeServer, kv: Kv) -> None:
    assert kv.cas("k", None, "1", revision=0) == Swapped(True, b"1", 1)
    assert kv.cas("k", None, "2", revision=7) == Swapped(False, b"1", 1)
    assert kv.cas("k", None, "2", revision=1) == Swapped(True, b"2", 2)
    assert [ask.revision for ask in server.all(msg.KvCas)] == [0, 7, 1]


def test_a_failed_swap_of_a_missing_key_has_no_value(kv: Kv) -> None:
    assert kv.cas("k", "was", "new") == Swapped(False, None, 0)


def test_several_keys_at_once(server: FakeServer, kv: Kv) -> None:
    assert kv.multi_set(iter(["a", "b"]), iter(list[bytes | str](["1", b"2"]))) == 1
    assert server.values == {"a": b"1", "b": b"2"}
    assert kv.multi_get(["b", "a"]) == [b"2", b"1"]


def test_a_list_is_fetched_page_by_page(server: FakeServer, kv: Kv) -> None:
    server.page_rows = 3
    names = [f"k{i}" for i in range(7)]
    kv.multi_set([*names, "other"], [*names, "x"])
    rows = kv.list("k", values=True)
    assert rows == [KeyEntry(name, 1, 2, name.encode()) for name in names]
    assert [ask.after for ask in server.all(msg.KvList)] == ["", "k2", "k5"]
    assert {ask.values for ask in server.all(msg.KvList)} == {True}


def test_a_list_without_values_has_sizes_only(kv: Kv) -> None:
    kv.set("a", "12345")
    assert kv.list() == [KeyEntry("a", 1, 5, None)]
    assert kv.list("z") == []


def test_count_takes_a_prefix(kv: Kv) -> None:
    kv.multi_set(["a1", "a2", "b"], ["", "", ""])
    assert [kv.count(), kv.count("a"), kv.count("z")] == [3, 2, 0]


@pytest.mark.parametrize(
    ("code", "raised"),
    [
        (ErrorCode.WAIT_TIMEOUT, WaitTimeout),
        (ErrorCode.STALE_GENERATION, GenerationEnded),
        (ErrorCode.NOT_A_NUMBER, NotANumber),
    ],
)
def test_a_refusal_is_raised(
    server: FakeServer, client: Client, kv: Kv, code: ErrorCode, raised: type[Exception]
) -> None:
    for kind in (msg.KvGet, msg.KvWait, msg.KvMultiGet, msg.KvAdd):
        server.on(kind, lambda m: msg.Error(code=code, message="'k' is missing"))
    calls: list[Callable[[], object]] = [
        lambda: kv.get("k", 0),
        lambda: kv.wait(["k"], 0),
        lambda: kv.multi_get(["k"], 0),
        lambda: client.kv.add("k"),
    ]
    for call in calls:
        with pytest.raises(raised, match="'k' is missing"):
            call()


def test_an_answer_of_another_kind_is_a_server_error(server: FakeServer, kv: Kv) -> None:
    server.on(msg.KvCheck, lambda m: msg.Done())
    with pytest.raises(InternalServerError, match="answered with done instead of kv_missing"):
        kv.check(["k"])
