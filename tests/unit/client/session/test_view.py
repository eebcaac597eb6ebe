"""The cached view: newer ones replace older ones, and an end stays."""

from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rdzv.session.view import ViewCache
from rdzv_proto import limits
from rdzv_proto.messages import Ended, Fence, View
from tests.unit.proto.strategies import often

OLD, NOW, NEXT = Fence(7, 1), Fence(7, 2), Fence(8, 1)
LOST = Ended(kind="lost", reason="b was lost")


def at(view: View) -> ViewCache:
    cache = ViewCache()
    cache.take(view)
    return cache


ALIVE, WAITING = View(fence=NOW), View(fence=NOW, waiting=2)
ENDED = View(fence=NOW, waiting=1, ended=LOST)


@pytest.mark.parametrize("apply", [ViewCache.take, ViewCache.catch_up], ids=["push", "welcome"])
@pytest.mark.parametrize(
    ("known", "new", "accepted"),
    [
        (View(), ALIVE, True),
        (View(), WAITING, True),
        (ALIVE, ALIVE, False),
        (ALIVE, WAITING, True),
        (WAITING, ALIVE, True),
        (ALIVE, ENDED, True),
        (ALIVE, View(fence=NEXT), True),
        (ENDED, View(fence=NEXT), True),
        (ENDED, View(fence=NOW, waiting=3, ended=LOST), True),
        (ENDED, ALIVE, False),
        (ENDED, WAITING, False),
        (ENDED, View(), False),
    ],
)
def test_a_new_view_is_accepted_unless_it_undoes_an_end(
    apply: Callable[[ViewCache, View], bool], known: View, new: View, accepted: bool
) -> None:
    cache = at(known)
    assert apply(cache, new) == accepted
    assert cache.view == (new if accepted else known)


@pytest.mark.parametrize(
    "older", [View(fence=OLD, waiting=1, ended=LOST), View(fence=OLD), View(), View(waiting=5)]
)
def test_an_older_push_is_dropped_but_an_older_welcome_ends_the_generation(older: View) -> None:
    cache = at(ALIVE)
    assert not cache.take(older)
    assert cache.view == ALIVE
    assert cache.catch_up(older)
    assert cache.view.waiting == 1


@pytest.mark.parametrize("known", [ENDED, WAITING])
def test_a_join_reply_counts_only_for_a_new_generation(known: View) -> None:
    cache = at(known)
    assert not cache.joined(NOW)
    assert not cache.joined(OLD)
    assert cache.view == known
    assert cache.joined(NEXT)
    assert cache.view == View(fence=NEXT)


@pytest.mark.parametrize("reason", ["silent too long", "x" * 5000], ids=["short", "too long"])
def test_a_local_end_asks_for_a_rejoin(reason: str) -> None:
    cache = at(ALIVE)
    assert cache.end("session_lost", reason)
    ended = Ended(kind="session_lost", reason=reason[: limits.TEXT_CHARS_MAX])
    assert cache.view == View(fence=NOW, waiting=1, ended=ended)


@pytest.mark.parametrize("known", [ENDED, View()])
def test_only_a_live_generation_can_end(known: View) -> None:
    cache = at(known)
    assert not cache.end("disconnected", "later")
    assert cache.view == known


VIEWS = st.builds(
    View,
    fence=st.none() | st.builds(Fence, st.integers(0, 2), st.integers(0, 2)),
    waiting=st.integers(0, 2),
    ended=st.none() | st.just(LOST),
)


@often
@given(st.lists(st.one_of(VIEWS, st.tuples(VIEWS), st.just("end")), max_size=20))
def test_the_fence_never_falls_and_an_end_is_never_taken_back(
    steps: list[View | tuple[View] | str],
) -> None:
    cache = ViewCache()
    for step in steps:
        before = cache.view
        match step:
            case View():
                changed = cache.take(step)
            case (View(fence=Fence()) as view,):
                assert view.fence is not None
                changed = cache.joined(view.fence)
            case (View() as view,):
                changed = cache.catch_up(view)
            case _:
                changed = cache.end("lost", "b")
        assert changed == (cache.view != before)
        if before.fence is not None:
            assert cache.view.fence is not None
            assert cache.view.fence >= before.fence
            if cache.view.fence == before.fence and before.ended is not None:
                assert cache.view.ended is not None


def test_s31_a_new_epoch_is_accepted_even_if_it_is_lower() -> None:
    cache = at(View(fence=NOW))
    behind = Fence(6, 1)
    assert not cache.joined(behind)
    cache.new_epoch()
    assert cache.joined(behind)
    assert cache.view == View(fence=behind)
    assert not cache.take(View(fence=Fence(5, 9)))  # only the next one
    assert cache.take(View(fence=behind, ended=LOST))


def test_s31_older_views_of_the_previous_epoch_are_still_dropped() -> None:
    cache = at(View(fence=NOW))
    cache.new_epoch()
    assert not cache.joined(OLD)
    assert not cache.take(View(fence=OLD))
    assert cache.take(View(fence=Fence(6, 2), waiting=1))


def test_s31_a_new_epoch_changes_nothing_without_a_generation() -> None:
    cache = ViewCache()
    cache.new_epoch()
    assert cache.joined(OLD)
    assert not cache.take(View(fence=Fence(6, 1)))
