"""MkDocs hooks that let the same Markdown work in a repository browser and on the site.

Pages link to files outside docs/, such as examples. Each such file becomes a page under `repository/`, so the site is
self-contained. A link to a missing file gets no page, and MkDocs reports it.
"""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Any

from mkdocs.structure.files import File

DOCS = Path(__file__).resolve().parent
ROOT = DOCS.parent
# Code is matched first, so that `handlers[kind](message)` is not mistaken for a link.
CODE_OR_LINK = re.compile(r"(?s)(`+).*?\1|\]\((?P<path>[^\s:#)]+)(?=[#)])")


def on_config(config: Any) -> None:
    """Use GitHub's rules for heading anchors."""
    config.mdx_configs["toc"]["slugify"] = lambda text, dash: re.sub(r"[^\w\- ]", "", text.lower()).replace(" ", dash)


def on_files(files: Any, config: Any) -> None:
    """Rewrite the links of every page, and add the repository files that they point to."""
    pending = [(DOCS / file.src_uri, file) for file in files.documentation_pages()]
    while pending:
        path, file = pending.pop()
        file.content_string, targets = _rewrite_links(path)
        for target in targets:
            if target.exists() and _site_uri(target) not in files.src_uris:
                added = File.generated(config, _site_uri(target), content="")
                files.append(added)
                pending.append((target, added))


def _site_uri(path: Path) -> str:
    if path.is_relative_to(DOCS) and path.is_file() and path.suffix != ".py":
        return str(path.relative_to(DOCS))
    return f"repository/{str(path.relative_to(ROOT)).removesuffix('.md')}.md".replace("/.", "/dot-")


def _rewrite_links(path: Path) -> tuple[str, list[Path]]:
    """Return the page for `path` with site-relative links, and the paths that it links to."""
    targets = []

    def rewrite(found: re.Match[str]) -> str:
        if not found["path"]:
            # GitHub needs `\|` in a table's inline code, where MkDocs would show the backslash.
            return found[0].replace("\\|", "|") if found[1] == "`" else found[0]
        targets.append((path.parent / found["path"]).resolve())
        return "](" + os.path.relpath(_site_uri(targets[-1]), Path(_site_uri(path)).parent)

    return CODE_OR_LINK.sub(rewrite, _markdown(path)), targets


def _markdown(path: Path) -> str:
    """Return a Markdown file unchanged, a directory as a list of links, or a source file as a listing."""
    if path.suffix == ".md":
        return path.read_text(encoding="utf-8")
    if path.is_dir():
        body = "\n".join(f"- [`{child.name}`]({path.name}/{child.name})" for child in sorted(path.glob("[!._]*")))
    else:
        body = f"`````{path.suffix[1:]}\n{path.read_text(encoding='utf-8')}\n`````"
    return f"---\nsearch:\n  exclude: true\n---\n# `{path.relative_to(ROOT)}`\n\n{body}\n"
