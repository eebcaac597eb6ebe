"""A page of keys is right after any writes, and its cost does not grow with the keys outside it."""

from hypothesis import given
from hypothesis import strategies as st

from rdzv_server.core.state.keys import KeySpace
from rdzv_server.core.state.quotas import Quota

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
