"""Stores the server's records in SQLite or etcd, without knowing what they mean."""
