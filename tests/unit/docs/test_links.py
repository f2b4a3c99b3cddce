"""Links between the Markdown pages, and references to them from source files, lead somewhere."""

import re
from collections import Counter
from functools import cache
from itertools import pairwise
from urllib.parse import unquote, urlsplit

from markdown_it import MarkdownIt

from tests import ROOT

DOCS = ROOT / "docs"
PAGES = sorted([*ROOT.glob("*.md"), *DOCS.rglob("*.md")])
FOLDERS = ("infra", "ops", "pipelines", "statestore", "tests", "docs/examples")
SOURCES = [
    *(path for folder in FOLDERS for path in (ROOT / folder).rglob("*") if path.suffix in (".py", ".yml", ".sql")),
    ROOT / "Makefile",
    ROOT / "pyproject.toml",
]
PAGE_REFERENCE = re.compile(r"(?<![\w/])docs/[\w/-]+\.md(?:#[\w-]+)?")


@cache
def tokens_of(page):
    return MarkdownIt().enable("table").parse(page.read_text())


def links_of(page):
    inline = (child for token in tokens_of(page) for child in token.children or ())
    return [token.attrs.get("href") or token.attrs["src"] for token in inline if token.type in ("link_open", "image")]


def anchors_of(page):
    """The ids that GitHub gives to the page's headings."""
    tokens, seen, anchors = tokens_of(page), Counter(), set()
    for opening, heading in pairwise(tokens):
        if opening.type == "heading_open":
            text = "".join(child.content for child in heading.children)
            slug = re.sub(r"[^\w\- ]", "", text.lower()).replace(" ", "-")
            anchors.add(f"{slug}-{seen[slug]}" if seen[slug] else slug)
            seen[slug] += 1
    return anchors


def is_broken(link, origin):
    url = urlsplit(link)
    if url.scheme:
        return False
    target = origin.parent / unquote(url.path) if url.path else origin
    return not target.exists() or bool(url.fragment and unquote(url.fragment) not in anchors_of(target))


def test_a_missing_file_or_heading_is_found(tmp_path):
    page = tmp_path / "page.md"
    page.write_text(
        "# Use `read_committed`, always\n\n```\n# Code\n[not a link](gone.md)\n```\n\n| a |\n|---|\n"
        "| [1](#use-read_committed-always) [2](page.md) [3](page.md#code) [4](gone.md) ![5](gone.png) |\n"
    )
    assert ["page.md#code", "gone.md", "gone.png"] == [link for link in links_of(page) if is_broken(link, page)]


def test_every_link_leads_to_a_file_and_heading():
    broken = [f"{page.relative_to(ROOT)}: {link}" for page in PAGES for link in links_of(page) if is_broken(link, page)]
    assert not broken, "\n".join(broken)


def test_every_page_that_a_source_file_names_exists():
    named = [(source, page) for source in SOURCES for page in PAGE_REFERENCE.findall(source.read_text())]
    assert named
    broken = [f"{source.relative_to(ROOT)}: {page}" for source, page in named if is_broken(page, ROOT / "README.md")]
    assert not broken, "\n".join(broken)


def test_every_runbook_that_a_page_names_exists():
    named = {name for page in PAGES for name in re.findall(r"rollforward runbook ([A-Z][a-z]\w+)", page.read_text())}
    assert named
    assert set() == named - {page.stem for page in (DOCS / "runbooks").glob("*.md")}


def test_the_readme_lists_every_page():
    table = (ROOT / "README.md").read_text().split("\n## Documentation\n")[1]
    pages = {str(page.relative_to(ROOT)) for page in DOCS.rglob("*.md") if page.parent.name != "runbooks"}
    assert set() == pages - set(PAGE_REFERENCE.findall(table))
