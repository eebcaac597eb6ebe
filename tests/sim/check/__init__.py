"""The history checker. It sees only what clients saw; `entries` describes the format."""
