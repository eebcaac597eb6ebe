"""Tests of the real server and client in the conditions that pods, shells and schedulers create."""
