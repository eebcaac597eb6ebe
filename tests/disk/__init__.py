"""Tests the SQLite store against damage at every byte and failures at every system call."""
