"""Reads, packs and loads the objects that hold a training state. Begin with `parts`."""
