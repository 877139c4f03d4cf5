"""Builds the manual with mdBook, and fails on a page that SUMMARY.md lacks or on a broken link in the site.

tests/tidy/manual.py OUTPUT_DIRECTORY
"""

import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"


class Page(HTMLParser):
    """The anchors and links of an HTML file."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.anchors: set[str] = set()
        self.links: set[str] = set()
        self.feed(path.read_text(encoding="utf-8"))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        for name, value in attrs:
            if value and name == "id":
                self.anchors.add(value)
            elif value and (tag, name) in {("a", "href"), ("img", "src")}:
                self.links.add(value)


@cache
def parse(path: Path) -> Page:
    return Page(path)


def problems(site: Path) -> Iterator[str]:
    """Describes each page that is missing from the site, and each link that leads to nothing in it."""
    for source in sorted(DOCS.rglob("*.md")):
        name = source.relative_to(DOCS)
        path = site / name.with_suffix(".html")
        if name == Path("SUMMARY.md"):
            continue
        if not path.exists():
            yield f"docs/{name}: missing from docs/SUMMARY.md"
            continue
        for link in sorted(parse(path).links):
            url = urlsplit(link)
            if url.scheme or url.netloc:
                continue
            target = (path.parent / unquote(url.path)).resolve() if url.path else path
            if not (target.is_relative_to(site) and target.is_file()):
                yield f"docs/{name}: {link} is not in the site"
            elif url.fragment and unquote(url.fragment) not in parse(target).anchors:
                yield f"docs/{name}: {link} names no heading"


def main() -> None:
    site = Path(sys.argv[1]).resolve()
    index = site / "index.html"
    index.unlink(missing_ok=True)
    built = subprocess.run(
        [ROOT / "tests/setup/linter.sh", "mdbook", "build", "--dest-dir", site, DOCS],
        check=False,
    )
    # Without mdBook, linter.sh reports a skip and builds nothing.
    if built.returncode or not index.exists():
        sys.exit(built.returncode)
    sys.exit("\n".join(problems(site)) or None)


if __name__ == "__main__":
    main()
