"""Adapts the parts of torch which assume that a process has only one world."""
