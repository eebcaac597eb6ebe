"""Finds the mistakes of a script that show only when its world changes."""
