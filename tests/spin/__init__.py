"""A Promela model of joins, losses and barriers, with its own mutants."""
