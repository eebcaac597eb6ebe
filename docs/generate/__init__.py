"""Writes the reference pages from the tables in the code."""
