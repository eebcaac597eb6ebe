"""The table of the past that all runs share."""

from rdzv_server.core.state.quotas import BoundedTable


def test_a_run_replaces_its_own_entries_and_a_full_table_its_oldest() -> None:
    table: BoundedTable[int, str] = BoundedTable()
    gone = []
    for key, run in enumerate("abbbbcd"):
        table.add(run, key, run)
        gone += table.trim(run, 2)
    assert gone == [(1, "b"), (2, "b"), (0, "a")]
    assert (table.remove(5), table.remove(5)) == ("c", None)
    assert table == {3: "b", 4: "b", 6: "d"}
    assert set(table._of_run) == {"b", "d"}
