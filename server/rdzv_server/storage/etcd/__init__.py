"""Shared state and leader election in etcd, for a cluster of servers."""
