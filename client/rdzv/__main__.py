"""`python -m rdzv` is `rdzv`."""

from rdzv.cli.commands import main

if __name__ == "__main__":
    main()
