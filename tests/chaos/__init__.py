"""Runs real processes under real faults, and then checks the histories that clients recorded."""
