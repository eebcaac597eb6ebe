"""Helpers that turn docstrings and rows into Markdown."""

import ast
import functools
import inspect
import itertools
import sys
from collections.abc import Iterable, Sequence
from types import ModuleType


def one_line(text: str) -> str:
    return " ".join(text.split())


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "".join([_row(head), "|---" * len(head) + "|\n", *map(_row, rows)])


def _row(cells: Sequence[str]) -> str:
    return "| " + " | ".join(one_line(cell).replace("|", "\\|") for cell in cells) + " |\n"


def attribute_docs(owner: type | ModuleType) -> dict[str, str]:
    """Return the docstring under each attribute. Python keeps these only in the source."""
    if isinstance(owner, ModuleType):
        body = _statements(owner)
    else:
        nodes = _statements(sys.modules[owner.__module__])
        (body,) = (
            n.body for n in nodes if isinstance(n, ast.ClassDef) and n.name == owner.__name__
        )
    docs = {}
    for pair in itertools.pairwise(body):
        match pair:
            case (
                ast.AnnAssign(target=ast.Name(name)) | ast.Assign(targets=[ast.Name(name)]),
                ast.Expr(ast.Constant(str(text))),
            ):
                docs[name] = text
            case _:
                pass
    return docs


@functools.cache
def _statements(module: ModuleType) -> list[ast.stmt]:
    return ast.parse(inspect.getsource(module)).body
