"""The data that the core keeps. A subject has the same file name here and in `rules`."""
