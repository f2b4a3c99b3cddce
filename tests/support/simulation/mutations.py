"""One-line mutations of the product's code. They are applied when a module is imported, and change no file.

A mutation's name is `file:line:number`, where the number counts the line's mutations.
"""

import ast
import sys
from collections import defaultdict
from copy import copy
from importlib.machinery import SourceFileLoader
from pathlib import Path

from tests import ROOT

_PAIRS = [
    (ast.Lt, ast.LtE),
    (ast.Gt, ast.GtE),
    (ast.Eq, ast.NotEq),
    (ast.Is, ast.IsNot),
    (ast.In, ast.NotIn),
    (ast.And, ast.Or),
    (ast.Add, ast.Sub),
    ("min", "max"),
    ("any", "all"),
]
_SWAPPED = dict(_PAIRS) | {second: first for first, second in _PAIRS}
# Calls that only report.
_REPORTS = {"debug", "info", "warning", "error", "bind", "reach", "_on_progress"}


def _changed(node, **fields):
    changed = copy(node)
    vars(changed).update(fields)
    return changed


def _replacements(node):
    """Yield (old, new) for each mutation of this node."""
    match node:
        case ast.If(test=test) | ast.IfExp(test=test):
            yield test, ast.UnaryOp(ast.Not(), test)
        case ast.Compare(ops=[op]) if type(op) in _SWAPPED:
            yield node, _changed(node, ops=[_SWAPPED[type(op)]()])
        case ast.BoolOp(op=op) | ast.BinOp(op=op) if type(op) in _SWAPPED:
            yield node, _changed(node, op=_SWAPPED[type(op)]())
        case ast.UnaryOp(op=ast.Not()):
            yield node, node.operand
        case ast.Name(id=name) if name in _SWAPPED:
            yield node, _changed(node, id=_SWAPPED[name])
        case ast.Constant(value=int(value)):
            yield node, ast.Constant(not value if isinstance(value, bool) else value + 1)
        case (
            ast.Expr(value=ast.Call() | ast.Yield() | ast.YieldFrom())
            | ast.AugAssign()
            | ast.Raise()
            | ast.Break()
            | ast.Continue()
        ):
            yield node, ast.Pass()
        case ast.Assign(targets=[ast.Attribute() | ast.Subscript(), *_]):
            yield node, ast.Pass()


def _is_report(node):
    call = getattr(node, "value", None)
    return isinstance(call, ast.Call) and ast.unparse(call.func).rpartition(".")[2] in _REPORTS


def _nodes(node):
    """The nodes in a statement, without log lines, assertions and messages."""
    if not (_is_report(node) or isinstance(node, ast.Assert | ast.JoinedStr)):
        yield node
        for child in () if isinstance(node, ast.Raise) else ast.iter_child_nodes(node):
            yield from _nodes(child)


def by_line(tree, without=()):
    """The (old, new) nodes of each line in a module's functions, but for those named in `without`.

    Constructors are left out too, because nearly any test finds a missing attribute.
    """
    found = defaultdict(list)
    members = (each for top in tree.body for each in (top.body if isinstance(top, ast.ClassDef) else [top]))
    for function in members:
        if isinstance(function, ast.FunctionDef) and function.name not in ("__init__", *without):
            for node in (node for statement in function.body for node in _nodes(statement)):
                for old, new in _replacements(node):
                    found[old.lineno].append((old, new))
    return found


def parse(file):
    return ast.parse((ROOT / file).read_text())


def plant(name):
    """Have the mutation's module imported with it. The module must not have been imported yet."""
    file, line, number = name.split(":")
    assert file.removesuffix(".py").replace("/", ".") not in sys.modules
    tree = parse(file)
    old, new = by_line(tree)[int(line)][int(number)]

    class Mutator(ast.NodeTransformer):
        def visit(self, node):
            return ast.copy_location(new, old) if node is old else self.generic_visit(node)

    code = compile(ast.fix_missing_locations(Mutator().visit(tree)), ROOT / file, "exec")
    load = SourceFileLoader.get_code
    SourceFileLoader.get_code = lambda loader, module: (
        code if Path(loader.path) == ROOT / file else load(loader, module)
    )
