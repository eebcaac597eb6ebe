"""Turns the core's state into stored records, and back again after a restart."""
