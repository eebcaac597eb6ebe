"""The background thread that owns the socket and drives the session."""
