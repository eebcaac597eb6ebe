"""Fuzzing: guided by coverage, generated from the message table, and against a live server."""
