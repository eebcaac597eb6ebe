"""One key space: keys, counters, revisions, and waits for keys."""

import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rdzv_proto import limits
from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import Fence, KvMultiGet, KvWait
from rdzv_server.core.state.keys import KeySpace, Waiter, keys_of
from rdzv_server.core.state.quotas import Quota
from rdzv_server.core.state.refusal import Refused

FENCE = Fence(1, 1)


@pytest.fixture
def kv() -> KeySpace:
    return KeySpace(Quota(limits.KV_BYTES_PER_RUN_MAX, 1000))


def values(kv: KeySpace, *keys: str) -> list[bytes]:
    entries = kv.get(keys)
    assert entries is not None
    return [entry.value for entry in entries]


def wait_for(*keys: str) -> KvWait:
    return KvWait(fence=FENCE, keys=list(keys), timeout_ms=1000)


def test_the_last_write_wins(kv: KeySpace) -> None:
    kv.set(("k",), (b"1",))
    kv.set(("k",), (b"22",))
    assert values(kv, "k") == [b"22"]
    assert kv.bytes_used == len("k") + 2


def test_a_missing_key_is_missing(kv: KeySpace) -> None:
    kv.set(("a",), (b"",))
    assert kv.get(("a", "b")) is None
    assert kv.missing(("a", "b")) == ["b"]


def test_a_counter_starts_at_0_and_shows_as_decimal_text(kv: KeySpace) -> None:
    assert kv.add("n", 0)[0] == 0
    assert kv.add("n", -5)[0] == -5
    assert values(kv, "n") == [b"-5"]


@pytest.mark.parametrize("value", [b"", b"x", b"1.5", b"1_0", b" 1", b"0x10", b"\xff"])
def test_adding_to_a_non_number_is_refused_without_effect(kv: KeySpace, value: bytes) -> None:
    kv.set(("n",), (value,))
    with pytest.raises(Refused) as caught:
        kv.add("n", 1)
    assert caught.value.code is ErrorCode.NOT_A_NUMBER
    assert values(kv, "n") == [value]


def test_additions_and_other_writes_of_one_key_follow_each_other(kv: KeySpace) -> None:
    """Any other write invalidates the cached value of a counter."""
    kv.put("n", b"-007")
    assert kv.add("n", 1)[0] == -6
    assert kv.add("n", 1)[0] == -5
    kv.put("n", b"41")
    assert kv.add("n", 1)[0] == 42
    kv.append("n", b"0")
    assert kv.add("n", 1)[0] == 421
    kv.set(("n", "m"), (b"7", b"8"))
    assert kv.add("n", 1)[0] == 8
    kv.delete(["n"])
    assert kv.add("n", 1)[0] == 1
    assert values(kv, "n", "m") == [b"1", b"8"]


def test_a_counter_stays_within_64_bits(kv: KeySpace) -> None:
    kv.add("n", (1 << 63) - 1)
    with pytest.raises(Refused):
        kv.add("n", 1)
    assert kv.add("n", 0)[0] == (1 << 63) - 1


def test_s24_a_wait_ends_with_the_write_that_completes_it(kv: KeySpace) -> None:
    kv.wait(Waiter(1, 7), wait_for("a", "b"))
    assert kv.set(("a",), (b"",)) == []
    (woken,) = kv.set(("b",), (b"",))
    assert woken.waiter == (1, 7)
    assert kv.waiters() == []


def test_s24_one_write_of_several_keys_wakes_each_waiter_once(kv: KeySpace) -> None:
    kv.wait(Waiter(1, 1), wait_for("a", "b"))
    kv.wait(Waiter(2, 1), wait_for("b"))
    woken = kv.set(("a", "b"), (b"", b""))
    assert sorted(w.waiter for w in woken) == [(1, 1), (2, 1)]


def test_a_dropped_wait_is_never_woken(kv: KeySpace) -> None:
    kv.wait(Waiter(1, 1), wait_for("a", "b"))
    dropped = kv.drop(Waiter(1, 1))
    assert dropped is not None
    assert kv.missing(keys_of(dropped.ask)) == ["a", "b"]
    assert kv.drop(Waiter(1, 1)) is None
    assert kv.set(("a", "b"), (b"", b"")) == []


def test_the_same_key_twice_in_one_request_is_harmless(kv: KeySpace) -> None:
    kv.wait(Waiter(1, 1), KvMultiGet(fence=FENCE, keys=["a", "a"], timeout_ms=1))
    (woken,) = kv.set(("a",), (b"v",))
    assert values(kv, *keys_of(woken.ask)) == [b"v", b"v"]


def test_s25_limits_refuse_without_side_effect() -> None:
    kv = KeySpace(Quota(bytes_max=10, keys_max=2))
    kv.set(("a",), (b"123456789",))
    for keys, new in ((("b",), (b"",)), (("a",), (b"1234567890",))):
        with pytest.raises(Refused) as caught:
            kv.set(keys, new)
        assert caught.value.code is ErrorCode.LIMIT_EXCEEDED
    kv.set(("a",), (b"",))
    kv.set(("b",), (b"",))
    with pytest.raises(Refused, match="or 2 keys"):
        kv.set(("c",), (b"",))
    assert len(kv) == 2
    assert kv.bytes_used == 2


def test_s25_a_value_may_always_shrink_or_stay_when_another_space_used_up_the_room() -> None:
    quota = Quota(10, 10)
    one, other = KeySpace(quota), KeySpace(quota)
    one.set(("a",), (b"1234",))
    other.set(("b",), (b"1234",))
    with pytest.raises(Refused):
        one.set(("c",), (b"",))
    one.set(("a",), (b"12",))
    other.set(("c",), (b"",))
    assert quota.bytes_used == 9


def test_clearing_gives_the_room_back_and_keeps_the_waits() -> None:
    quota = Quota(10, 10)
    kv = KeySpace(quota)
    kv.set(("a",), (b"123456789",))
    kv.wait(Waiter(1, 1), wait_for("a", "b"))
    kv.clear()
    assert (quota.bytes_used, quota.keys_used, len(kv)) == (0, 0, 0)
    assert kv.set(("b",), (b"",)) == []
    assert [w.waiter for w in kv.set(("a",), (b"",))] == [(1, 1)]


def test_s25_an_append_beyond_the_size_of_a_value_is_refused(kv: KeySpace) -> None:
    kv.set(("a",), (b"x" * limits.VALUE_BYTES_MAX,))
    with pytest.raises(Refused) as caught:
        kv.append("a", b"y")
    assert caught.value.code is ErrorCode.LIMIT_EXCEEDED
    assert len(values(kv, "a")[0]) == limits.VALUE_BYTES_MAX


def test_appending_to_a_missing_key_creates_it(kv: KeySpace) -> None:
    assert kv.append("a", b"12")[0] == 2
    assert kv.append("a", b"3")[0] == 3
    assert values(kv, "a") == [b"123"]


def test_s24_a_key_that_is_deleted_before_the_others_come_is_waited_for_again(kv: KeySpace) -> None:
    kv.wait(Waiter(1, 1), wait_for("a", "b"))
    kv.set(("a",), (b"",))
    assert kv.delete(["a"]) == 1
    assert kv.set(("b",), (b"",)) == []
    assert [w.waiter for w in kv.set(("a",), (b"",))] == [(1, 1)]


def test_deleting_counts_each_existing_key_once(kv: KeySpace) -> None:
    kv.set(("a", "b"), (b"12", b"34"))
    assert kv.delete(["a", "a", "c"]) == 1
    assert kv.get(("a",)) is None
    assert kv.bytes_used == len("b") + 2


def test_a_key_has_the_revision_of_its_last_change(kv: KeySpace) -> None:
    kv.set(("a", "b"), (b"", b""))
    kv.set(("a",), (b"",))
    kv.delete(["nothing"])
    kv.delete(["b"])
    entry = kv.find("a")
    assert entry is not None
    assert (entry.revision, kv.revision) == (2, 3)


def test_a_page_is_sorted_bounded_and_starts_after_a_key(kv: KeySpace) -> None:
    keys = [f"x/{i:02}" for i in range(9, -1, -1)] + ["y"]
    kv.set(keys, [b""] * len(keys))
    assert [key for key, _ in kv.page("x/", "x/03", 3)] == ["x/04", "x/05", "x/06"]
    assert [key for key, _ in kv.page("", "x/09", 3)] == ["y"]
    assert kv.count("x/") == 10
    assert kv.count("") == 11


# --- listing ------------------------------------------------------------------------------------


TEXTS = st.text("ab\U0010ffff", max_size=3)
STEPS = st.tuples(st.sampled_from(("put", "set", "delete", "list")), TEXTS, TEXTS)


@given(st.lists(STEPS, min_size=15, max_size=40))
def test_pages_and_counts_follow_the_writes(steps: list[tuple[str, str, str]]) -> None:
    kv = KeySpace(Quota(1 << 20, 1000))
    for step, one, other in steps:
        if step == "put":
            kv.put(one, b"")
        elif step == "set":
            kv.set((one, other), (b"", b""))
        elif step == "delete":
            kv.delete((one, other))
        else:
            keys = sorted(key for key in kv.names() if key.startswith(one))
            assert kv.count(one) == len(keys)
            assert [k for k, _ in kv.page(one, other, 3)] == [k for k in keys if k > other][:3]


def test_keys_that_come_and_go_between_two_listings_leave_nothing(kv: KeySpace) -> None:
    kv.set(("a", "b", "c"), (b"",) * 3)
    assert kv.count("a") == 1
    kv.put("long name", b"")
    kv.delete(["long name"])
    assert not kv._moved


def test_a_page_does_not_look_at_all_keys() -> None:
    compared = []

    class Key(str):
        __slots__ = ()

        def __lt__(self, other: str) -> bool:
            compared.append(self)
            return super().__lt__(other)

        def __gt__(self, other: str) -> bool:
            compared.append(self)
            return super().__gt__(other)

    kv = KeySpace(Quota(1 << 20, 20_000))
    for i in range(10_000):
        kv.put(Key(f"k{i}"), b"")
    kv.page("k", "", 10)
    compared.clear()
    kv.put("k5+", b"")
    assert [key for key, _ in kv.page("k", "k5", 2)] == ["k5+", "k50"]
    assert len(compared) < 100


def test_s25_a_key_keeps_no_room_for_waits_that_have_ended(kv: KeySpace) -> None:
    for number in range(1_000):
        kv.wait(Waiter(1, number), wait_for("a"))
    for number in range(2, 1_000):
        kv.drop(Waiter(1, number))
    assert sys.getsizeof(kv._by_key["a"]) < 1_000
    assert [one.waiter for one in kv.set(("a",), (b"",))] == [(1, 0), (1, 1)]


def test_keys_beyond_ascii_have_the_order_of_their_code_points(kv: KeySpace) -> None:
    keys = ["z", "é", "\u0100", "\uffff", "\U00010000", "\U00010000a"]
    kv.set(keys[::-1], [b""] * len(keys))
    assert [key for key, _ in kv.page("", "", 10)] == keys
    assert kv.count("\U00010000") == 2
