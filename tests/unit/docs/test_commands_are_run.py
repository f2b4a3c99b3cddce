"""A journey or an example runs every command of the README and the guides, with each flag that changes data."""

import ast
import re
from collections import defaultdict

from markdown_it import MarkdownIt
from typer.main import get_command

from ops.cli.main import app
from tests import ROOT
from tests.support.gallery import GALLERY
from tests.support.manual import example

PROGRAM = get_command(app)
JOURNEYS = ROOT / "tests" / "journeys"
# A nightly test follows the upgrade guide, with the commands of two releases.
PAGES = [ROOT / "README.md", *(page for page in (ROOT / "docs" / "guides").glob("*.md") if page.name != "upgrade.md")]
# No flag of these commands changes data. Every other flag counts, except for those of `OUTPUT_FLAGS`.
ONLY_READING = {"acls", "compare", "diff", "doctor", "incidents", "logs", "query", "status", "test", "top", "verify"}
OUTPUT_FLAGS = {"--help", "--json", "--print-stream", "--timeout", "--verbose", "--wait-timeout"}
# An exception for a command includes its flags.
EXCEPTIONS = {
    "agent": "it is another way to install; tests/integration/ops/test_agent.py",
    "start --agent": "it needs two agents; tests/nightly/crash/test_takeover.py",
    "servers list": "it needs a pool of store servers; tests/nightly/cluster/test_pool.py",
    "servers drain": "as `servers list`",
    "servers undrain": "as `servers list`",
    "serve": "`up` starts it, and the journey on call posts its alert there",
    "demo": "it is a story of its own; tests/nightly/ops/test_installed_demo.py",
    "up --fetch-monitoring": "it downloads Prometheus; tests/nightly/infra/test_monitoring.py",
    "deploy --backfill-into": "it needs another script and its JVMs; tests/nightly/ops/test_component_backfills.py",
    "apply --replace": "it is a `deploy --replace` of each changed entry; tests/integration/ops/test_project.py",
    "clone --allow-custom-writes": "it needs a script's clone; tests/nightly/pipelines/admin/test_script_clones.py",
    "deploy --start-fresh": "it needs two more JVMs; tests/nightly/pipelines/scripts/test_start_fresh.py",
    **dict.fromkeys(
        (f"deploy {flag}" for flag in ("--preview", "--downstream", "--call", "--since")),
        "each preview takes two JVMs or more; tests/nightly/journeys/test_preview.py and ops/test_preview.py",
    ),
    "rewind --allow-lost-edits": "its story takes five minutes; tests/nightly/journeys/test_shared_lake.py",
    "deploy --on-error": "it needs a failing script; tests/nightly/pipelines/scripts/test_deployed_errors.py",
}


def flags_of(command=PROGRAM, names=()):
    for name, each in getattr(command, "commands", {}).items():
        yield from flags_of(each, (*names, name))
    yield from ((max(option.opts, key=len), " ".join(names)) for option in command.params if names)


# The commands that have each flag.
OWNERS = defaultdict(set)
for flag, owner in flags_of():
    if flag.startswith("--") and flag not in OUTPUT_FLAGS:
        OWNERS[flag].add(owner)


def uses(lines):
    """The commands in these lines, and each with the long name of each flag, as in `deploy` and `deploy --pipeline`."""
    found = set()
    for line in lines:
        for text in re.findall(r"(?:^|[\s(])rollforward +([a-z].*?)(?= -- | \| | && | +#|$)", line, re.MULTILINE):
            command, names, words = PROGRAM, [], text.split()
            while words and words[0] in getattr(command, "commands", ()):
                names.append(words.pop(0))
                command = command.commands[names[-1]]
            if hasattr(command, "commands"):
                continue
            name = " ".join(names)
            spellings = {each: max(option.opts, key=len) for option in command.params for each in option.opts}
            flags = {spellings.get(word, word) for word in words if re.fullmatch(r"--?[a-z][a-z-]*", word)}
            found |= {name, *(f"{name} {flag}" for flag in flags - OUTPUT_FLAGS if name not in ONLY_READING)}
    return found


def shown_lines(markdown):
    """A page's shell commands and inline code. Inline, a command with a flag may lack the program's name."""
    for token in MarkdownIt().enable("table").parse(markdown):
        if token.info == "sh":
            yield token.content
        elif token.info == "console":
            yield from (line for line in token.content.splitlines() if line.startswith("$ "))
        for code in (child.content for child in token.children or () if child.type == "code_inline"):
            yield f"rollforward {code}" if " --" in code and not code.startswith("rollforward ") else code


def lone_flags(markdown):
    """The flags that a page names apart from their command, with that command if the paragraph has named it before."""
    for token in MarkdownIt().enable("table").parse(markdown):
        named = []
        for code in (child.content for child in token.children or () if child.type == "code_inline"):
            if not code.startswith("--"):
                named += uses([f"rollforward {code.removeprefix('rollforward ')}"])
                continue
            for flag in set(code.split()) & OWNERS.keys():
                yield next((f"{name} {flag}" for name in reversed(named) if name in OWNERS[flag]), flag)


def typed_lines(source):
    """The strings of a journey that begin with the program's name, or with a variable that holds such a string."""
    nodes = list(ast.walk(ast.parse(source)))
    assigned = (node for node in nodes if isinstance(node, ast.Assign))
    variables = {ast.unparse(node.targets[0]): node.value for node in assigned}

    def text(node):
        match node:
            case ast.Constant(value=str(value)):
                return value
            case ast.JoinedStr(values=parts):
                return "".join(map(text, parts))
            case ast.FormattedValue(value=ast.Name(id=name)) if name in variables:
                return text(variables[name])
        return "VALUE"

    # What a journey looks for in a command's output is no command of its own.
    expected = {part for node in nodes if isinstance(node, ast.Compare) for part in ast.walk(node.left)}
    expected -= {part for node in nodes if isinstance(node, ast.Call) for part in ast.walk(node)}
    return [text(node) for node in nodes if node not in expected and text(node).startswith("rollforward ")]


def test_every_command_of_the_manual_is_in_a_journey_or_an_example():
    shown = uses(line for page in PAGES for line in shown_lines(page.read_text()))
    lines = [line for journey in JOURNEYS.glob("test_*.py") for line in typed_lines(journey.read_text())]
    lines += [line for script in GALLERY.glob("*/run.sh") for line in script.read_text().splitlines()]
    # A dry run does not show that the other flags of its line work.
    run = uses(line for line in lines if "--dry-run" not in line) | {use for use in uses(lines) if "--dry-run" in use}
    for use in (use for page in PAGES for use in lone_flags(page.read_text())):
        name, _, flag = use.rpartition(" ")
        owners = sorted({name} if name else OWNERS[flag])
        if not any(owner in ONLY_READING or f"{owner} {flag}" in run for owner in owners):
            shown.add(f"{owners[0]} {flag}")
    missing = {use for use in shown - run if use.partition(" --")[0] not in EXCEPTIONS or use in EXCEPTIONS}
    assert EXCEPTIONS.keys() == missing


def test_the_journeys_have_the_code_that_the_manual_shows():
    assert example("docs/guides/pyspark.md", "python", "# job.py") == (JOURNEYS / "manual" / "job.py").read_text()
    assert example("docs/guides/sql.md", 'sql title="sales.sql"', "") == (JOURNEYS / "manual" / "sales.sql").read_text()


def test_commands_are_found_in_blocks_and_inline_but_not_in_output():
    page = """
Run `rollforward snapshots gc NAME --dropped`, or `reset --to history`.

```console
$ rollforward deploy job.py -p shop --json -- --day 1
Next: rollforward start shop
$ rollforward logs shop -f | grep --count error
```
"""
    commands = {"snapshots gc", "reset", "deploy", "logs"}
    assert commands | {"snapshots gc --dropped", "reset --to", "deploy --pipeline"} == uses(shown_lines(page))


def test_a_flag_on_its_own_belongs_to_the_command_before_it():
    assert ["revert --to", "--to"] == list(lone_flags("`revert` goes back, or with `--to` further.\n\nAdd `--to 3`."))


def test_a_journey_does_not_run_the_commands_in_its_comments_or_expected_output():
    journey = """
undo = "rollforward rewind shop"  # rollforward stop shop
assert "rollforward start shop" in user.run(f"{undo} --at {time}")
"""
    assert {"rewind", "rewind --at"} == uses(typed_lines(journey))
