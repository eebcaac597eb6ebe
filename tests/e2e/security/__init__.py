"""Tests for the threats T1 to T24. The name or docstring of each test gives its threat.

A live run (`kit.live_run`) accompanies most attacks, to show that other users are not harmed.
"""
