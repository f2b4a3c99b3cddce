"""Every module that changes Python, PySpark or another library at run time is listed in docs/internals/patches.md."""

import ast
import re

import pytest

from tests import ROOT

PACKAGES = ("infra", "ops", "pipelines", "statestore")
PAGE = ROOT / "docs" / "internals" / "patches.md"
PATCHING_CALL = re.compile(
    r"(mock\.)?patch(\.object|\.multiple)?|.*\.(setAccessible|findVirtual|redefine)|sys\.(addaudithook|settrace|setprofile)"
    r"|(capture\.)?patch_writers|sys\.(meta_path|path_hooks)\.(insert|append)"
)
# These match a form of patching, but only set data.
NO_PATCHES = {
    "pipelines/metastore/database.py",
    "pipelines/operators/flow/task.py",
    "pipelines/operators/processor/frames.py",
    "pipelines/spark/root_cause.py",
    "pipelines/sql/error.py",
    "statestore/rocks/database.py",
}
# Assigning to these configures a process, and replaces no code.
SETTINGS = ("sys.argv", "sys.path")


def imported_names(tree):
    """The names that a module imports from other projects, or declares as `Any` to get past the type checker."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import | ast.ImportFrom):
            for alias in node.names:
                if (getattr(node, "module", None) or alias.name).partition(".")[0] not in PACKAGES:
                    yield alias.asname or alias.name.partition(".")[0]
        elif isinstance(node, ast.AnnAssign) and ast.unparse(node.annotation) == "Any":
            yield ast.unparse(node.target)


def root_of(node):
    return root_of(node.value) if isinstance(node, ast.Attribute) else ast.unparse(node)


def is_namespace(node):
    """Whether it is the attributes of another object, or the table of modules."""
    return bool(re.fullmatch(r"vars\((?!self\)).+\)|(?!self\.).+\.__dict__|sys\.modules", ast.unparse(node)))


def is_patch(node, imported):
    match node:
        case ast.Attribute(ctx=ast.Store() | ast.Del()):
            is_method = node.attr in ("__init__", "__call__", "__class__", "__getattr__", "__code__")
            return (is_method or root_of(node) in imported) and ast.unparse(node) not in SETTINGS
        case ast.Subscript(ctx=ast.Store(), value=owner):
            return is_namespace(owner)
        case ast.Call(func=ast.Attribute(attr="update" | "setdefault", value=owner)):
            return is_namespace(owner)
        case ast.Call(func=ast.Name(id="setattr" | "delattr"), args=[owner, *_]):
            return ast.unparse(owner) != "self"
        case ast.Call(func=ast.Name() | ast.Attribute() as function):
            return bool(PATCHING_CALL.fullmatch(ast.unparse(function)))
    return False


def patched_lines(source):
    tree = ast.parse(source)
    imported = set(imported_names(tree))
    found = {node.lineno for node in ast.walk(tree) if is_patch(node, imported)}
    # The type checker finds the methods that are replaced through a variable.
    return found | {number for number, line in enumerate(source.splitlines(), 1) if "method-assign" in line}


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("import time; time.sleep = f", True),
        ("from pyspark import sql as s; s.DataFrame.count = f", True),
        ("import os; hidden: Any = os; hidden.stat = f", True),
        ("setattr(owner, name, f)", True),
        ("vars(os)['stat'] = f", True),
        ("vars(worker).update(main=f)", True),
        ("sys.meta_path.insert(0, finder)", True),
        ("patch.object(time, 'sleep', f)", True),
        ("field.setAccessible(True)", True),
        ("import os; os.environ['A'] = row.name = self.name = 'a'", False),
    ],
)
def test_a_patch_is_recognized(source, expected):
    assert expected == bool(patched_lines(source))


def test_the_page_lists_exactly_the_modules_that_patch():
    files = (file for package in (*PACKAGES, "client/rollforward") for file in (ROOT / package).rglob("*.py"))
    patching = {file.relative_to(ROOT).as_posix() for file in files if patched_lines(file.read_text())}
    listed = set(re.findall(r"^\| \[\S+\]\(\.\./\.\./(\S+)\)", PAGE.read_text(), re.MULTILINE))
    assert listed == patching - NO_PATCHES
