"""`python -m rdzv` is `rdzv`."""

from rdzv.cli import main

if __name__ == "__main__":
    main()
