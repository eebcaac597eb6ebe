"""Applies the diff in its argument as a reader would: by its context, without line numbers."""

import sys
from pathlib import Path

if __name__ == "__main__":
    head, *lines = sys.argv[1].splitlines(keepends=True)
    path = Path(head.split()[1])
    old = "".join(line[1:] for line in lines if line[0] != "+")
    new = "".join(line[1:] for line in lines if line[0] != "-")
    text = path.read_text(encoding="utf-8")
    assert text.count(old) == 1, f"{path} must contain this exactly once:\n{old}"
    path.write_text(text.replace(old, new), encoding="utf-8")
