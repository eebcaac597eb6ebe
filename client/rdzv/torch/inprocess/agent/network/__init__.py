"""Tests the training network when worlds keep failing, and keeps out the nodes that it cuts off.

A failed collective shows on all ranks alike. Without this test, the healthy nodes would give up
together with the broken one, and the state would be lost.

    monitor     runs the tests with `ping` and `rdma`, and acts on them; begin here
    ruling      decides who waits and who gives up, from a `partition` and the `outage` so far
    isolation   holds back the new workers of a node that has given up
"""
