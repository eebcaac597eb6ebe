"""Tools for tests that use real processes and sockets.

A test starts servers, nodes and torchrun agents through a `cluster.Cluster`, which kills them
afterwards. `peer` speaks the protocol without the client library, and `proxy` and `netns` break
the network. The programs that run in other processes are in `roles`.

Tests never sleep for correctness. They use `wait.until` and `wait.stays`.
"""
