"""The entry point of `rdzv` and of `python -m rdzv`."""

import gc
import signal


def main() -> None:
    """Load the command and run it."""
    # Modules are no garbage. Scanning them at the start and the exit costs a fifth of the time.
    gc.disable()
    from rdzv.cli.commands import command
    from rdzv.cli.common import EXIT_INTERRUPTED

    gc.freeze()
    gc.enable()
    try:
        command(prog_name="rdzv")
    except SystemExit as done:
        if done.code == EXIT_INTERRUPTED:  # After any exit code, a shell script would go on.
            signal.signal(signal.SIGINT, signal.SIG_DFL)
            signal.raise_signal(signal.SIGINT)
        raise


if __name__ == "__main__":
    main()
