"""The entry point of `rdzv` and of `python -m rdzv`."""

import gc
import signal


def main() -> None:
    """Load the command and run it."""
    try:
        # Modules are no garbage. Scanning them at the start and the exit costs a fifth of the time.
        gc.disable()
        from rdzv.cli.commands import command
        from rdzv.cli.common import EXIT_INTERRUPTED
    except KeyboardInterrupt:
        _end_by_sigint()
        raise

    gc.freeze()
    gc.enable()
    try:
        command(prog_name="rdzv")
    except SystemExit as done:
        if done.code == EXIT_INTERRUPTED:
            _end_by_sigint()
        raise


def _end_by_sigint() -> None:
    """After any exit code, a shell script would go on."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    signal.raise_signal(signal.SIGINT)


if __name__ == "__main__":
    main()
