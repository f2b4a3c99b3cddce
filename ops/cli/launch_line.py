"""The part of a command line that `deploy` and `compare` share with `spark-submit` and `python`."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from typer.core import TyperCommand, TyperOption

from pipelines.scripts.deployment.submit_line import ALIASES, OPTIONS, SWITCHES
from statestore.errors import InvalidInput

if TYPE_CHECKING:
    from pipelines.scripts.deployment.definition import Request

HELP = "It also takes the options of spark-submit, such as --packages, --conf and --properties-file."
Module = Annotated[
    str | None, typer.Option("--module", "-m", metavar="NAME", help="Run this module, as `python -m` does, not a file.")
]
_WORDS = "rollforward.submit_line"
# These are declared for their help, but parsed with the others.
_DECLARED = ("--py-files", "--files")


class SubmitCommand(TyperCommand):
    """A command that sets the options of `spark-submit` aside before it parses its own."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the command's own arguments, and keep the others for `submit_words`."""
        options = [each for each in self.params if isinstance(each, TyperOption)]
        own = {name: not each.is_flag for each in options for name in each.opts if name not in _DECLARED}
        kept: list[str] = []
        ctx.meta[_WORDS] = []
        while args and args[0] != "--":
            name, has_value, _ = args[0].partition("=")
            is_sparks = name not in own and ALIASES.get(name, name) in OPTIONS
            takes_value = name not in SWITCHES if is_sparks else own.get(name, False)
            count = 2 if takes_value and not has_value else 1
            (ctx.meta[_WORDS] if is_sparks else kept).extend(args[:count])
            args = args[count:]
        return super().parse_args(ctx, [*kept, *args])


def submit_words(ctx: typer.Context) -> list[str]:
    """The options of `spark-submit` that the command was given."""
    return list(ctx.meta[_WORDS])


def is_sql(file: str | None, module: str | None) -> bool:
    """Whether the command names a file that is not Python."""
    if module is not None or file is None or not Path(file).exists() or Path(file).is_dir():
        return False
    return not file.lower().endswith(".py") and not _has_python_shebang(Path(file))


def launched(request: Request, ctx: typer.Context, file: str | None, module: str | None) -> Request:
    """The request with what it is to run, and with Spark's options. Raises `typer.BadParameter`."""
    from pipelines.scripts.deployment.launch import with_console_script, with_module, with_submit_line

    try:
        request = with_submit_line(request, submit_words(ctx))
        if module is not None:
            # The module's first argument was taken for the file.
            return with_module(replace(request, arguments=() if file is None else (file, *request.arguments)), module)
    except InvalidInput as error:
        raise typer.BadParameter(str(error)) from None
    if file is None:
        raise typer.BadParameter("name a file, an installed console script, or a module with -m", param_hint="FILE")
    if Path(file).is_file():
        return request
    if installed := with_console_script(request, file):
        return installed
    problem = "is a directory" if Path(file).is_dir() else "does not exist"
    raise typer.BadParameter(f"`{file}` {problem}, and no console script has that name", param_hint="FILE")


def _has_python_shebang(path: Path) -> bool:
    # A pipe can be read only once.
    if not path.is_file():
        return False
    with path.open("rb") as file:
        line = file.readline(1024)
    return line.startswith(b"#!") and b"python" in line
