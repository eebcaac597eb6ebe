"""Functions that decide what a request may do, and change the state accordingly."""
