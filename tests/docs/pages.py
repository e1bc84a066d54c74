"""Parse the repository's Markdown pages into links, headings, fenced blocks and prose."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from markdown_it import MarkdownIt
from markdown_it.token import Token

ROOT = Path(__file__).resolve().parents[2]
_COMMENT = re.compile(r"<!--\s*(.*?)\s*-->\s*", re.DOTALL)


@dataclass(frozen=True)
class Block:
    """A fenced block, with the number of its first content line and the HTML comment directly above it."""

    language: str
    text: str
    line: int
    comment: str

    @property
    def skip_reason(self) -> str | None:
        """The reason given in `<!-- not run: REASON -->`, if any."""
        return self.comment.removeprefix("not run:").strip() if self.comment.startswith("not run") else None

    @property
    def setup(self) -> str:
        """Hidden Python code from a `<!-- setup: ... -->` comment, which runs before the block."""
        return self.comment.removeprefix("setup:").strip("\n") if self.comment.startswith("setup:") else ""

    @property
    def file(self) -> str | None:
        """The file to save the block to, if its first line is a comment such as `# train.py`."""
        named = re.match(r"# ([\w-]+\.(?:py|toml))\b", self.text)
        return named[1] if named else None


class Page:
    """One Markdown file; `name` is its path from the root of the repository."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.path = ROOT / name
        self.text = self.path.read_text(encoding="utf-8")

    @cached_property
    def _tokens(self) -> list[Token]:
        return MarkdownIt("commonmark").enable("table").parse(self.text)

    @cached_property
    def links(self) -> list[str]:
        """The targets of all links and images."""
        spans = [part for token in self._tokens for part in token.children or ()]
        targets = [part.attrGet("href") or part.attrGet("src") for part in spans if part.type in ("link_open", "image")]
        return [str(target) for target in targets if target]

    @cached_property
    def code_spans(self) -> list[str]:
        """The contents of all inline code spans."""
        return [part.content for token in self._tokens for part in token.children or () if part.type == "code_inline"]

    @cached_property
    def anchors(self) -> set[str]:
        """The anchor of each heading, following GitHub's rules."""
        found: set[str] = set()
        for index, token in enumerate(self._tokens):
            if token.type == "heading_open":
                words = "".join(part.content for part in self._tokens[index + 1].children or ())
                slug = re.sub(r"[^\w\- ]", "", words.lower()).replace(" ", "-")
                repeats = (f"{slug}-{number}" for number in range(1, 1000))
                found.add(
                    slug if slug not in found else next(candidate for candidate in repeats if candidate not in found)
                )
        return found

    @cached_property
    def blocks(self) -> list[Block]:
        """The fenced blocks in page order."""
        blocks, above = [], ""
        for token in self._tokens:
            if token.type == "fence":
                assert token.map is not None
                blocks.append(Block(token.info.strip(), token.content, token.map[0] + 2, above))
            comment = _COMMENT.fullmatch(token.content) if token.type == "html_block" else None
            above = comment[1] if comment else ""
        return blocks

    def prose(self) -> Iterator[tuple[int, str]]:
        """Yield numbered lines outside code and tables, with link targets removed."""
        skipped: set[int] = set()
        for token in self._tokens:
            if token.type in ("fence", "code_block", "table_open", "html_block") and token.map is not None:
                skipped.update(range(*token.map))
        for index, line in enumerate(self.text.splitlines()):
            if index not in skipped:
                yield index + 1, re.sub(r"\]\([^)]*\)", "]", line)


PAGES = {
    str(path.relative_to(ROOT)): Page(str(path.relative_to(ROOT)))
    for path in sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")])
}
