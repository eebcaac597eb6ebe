"""A failover campaign with two servers and three etcd members: `python -m tests.ha`."""
