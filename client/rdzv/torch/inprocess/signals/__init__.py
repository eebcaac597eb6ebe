"""Lets a script's signal handlers run only when its worker has a state to save."""
