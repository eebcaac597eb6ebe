"""Reads and writes scenario files.

A file begins with comment lines that explain the story. Blocks follow, separated by empty lines. A
block has commands, a line `----`, and the expected output.
"""

from dataclasses import dataclass, field
from pathlib import Path

RULE = "----"
FOLDER = Path(__file__).parent


@dataclass
class Block:
    commands: list[str] = field(default_factory=list)
    expected: list[str] = field(default_factory=list)


def parse(text: str) -> tuple[list[str], list[Block]]:
    """Return the opening comment and the blocks."""
    story: list[str] = []
    blocks: list[Block] = []
    for chunk in text.strip().split("\n\n"):
        lines = [line.rstrip() for line in chunk.splitlines()]
        if all(line.startswith("#") for line in lines):
            if blocks:
                raise ValueError(f"a comment after the first block: {lines[0]!r}")
            story += lines
            continue
        if RULE not in lines or lines[0] == RULE:
            raise ValueError(f"no commands, or no {RULE!r} below them: {lines[0]!r}")
        at = lines.index(RULE)
        blocks.append(Block(lines[:at], lines[at + 1 :]))
    return story, blocks


def render(story: list[str], blocks: list[Block]) -> str:
    parts = ["\n".join(story)] + ["\n".join([*b.commands, RULE, *b.expected]) for b in blocks]
    return "\n\n".join(parts) + "\n"


def files() -> list[Path]:
    return sorted(FOLDER.glob("*.txt"))
