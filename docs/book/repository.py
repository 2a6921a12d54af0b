"""An mdBook preprocessor that makes links to files outside docs/ work in the built book.

The docs use repository-relative links such as ../examples/chat.rs. Each linked file or directory
becomes a page, so the book is self-contained and always shows the matching version of a file.
Broken links are left unchanged for the link checker to report.
"""

import base64
import json
import mimetypes
import os
import re
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
# Code spans are matched so that links inside them are skipped. Targets with a colon are URLs.
CODE_OR_LINK = re.compile(r"(`+).*?\1|\]\((?P<path>[^)#:\s]+)(?P<anchor>#[^)\s]*)?\)", re.DOTALL)


def chapters(items):
    """Yields all chapters recursively."""
    for item in items:
        if "Chapter" in item:
            yield item["Chapter"]
            yield from chapters(item["Chapter"]["sub_items"])


def new_chapter(name, path, content):
    return {"name": name, "path": path, "content": content, "sub_items": [], "parent_names": []}


def page_path(folder, source):
    """Returns the book path for a file outside docs/, minus leading dots, which servers hide."""
    parts = [part.lstrip(".") for part in source.relative_to(ROOT).parts]
    return "/".join([folder, *parts]).removesuffix(".md") + ".md"


def as_markdown(source):
    """Renders Markdown as is, any other file as a code block, and a directory as a listing."""
    if source.suffix == ".md":
        return source.read_text(encoding="utf-8")
    title = f"# {source.relative_to(ROOT)}\n\n"
    if source.is_dir():
        names = "".join(f"- `{entry.name}`\n" for entry in sorted(source.iterdir()))
        return f"{title}This directory contains:\n\n{names}"
    fence = "`" * 8
    return f"{title}{fence}{source.suffix[1:] or 'text'}\n{source.read_text(encoding='utf-8')}\n{fence}\n"


class Pages:
    """The book's chapters, keyed by source file. Pages are added as links are followed."""

    def __init__(self, book):
        self.listed = {(DOCS / chapter["path"]).resolve(): chapter for chapter in chapters(book["items"])}
        self.added = {}
        for source, chapter in self.listed.items():
            if not source.is_relative_to(DOCS):
                chapter["path"] = chapter["source_path"] = page_path("repository", source)

    def path_of(self, target):
        """Returns a file's path in the book, adding a page for it if necessary."""
        if target.is_relative_to(DOCS):
            return target.relative_to(DOCS)
        if target in self.listed:
            return self.listed[target]["path"]
        if target not in self.added:
            self.added[target] = new_chapter(str(target.relative_to(ROOT)), page_path("files", target), as_markdown(target))
            self.rewrite_links(target, self.added[target])
        return self.added[target]["path"]

    def rewrite_links(self, source, chapter):
        def rewrite(match):
            if not match["path"]:
                return match[0]
            target = (source.parent / match["path"]).resolve()
            if not target.exists():
                return match[0]
            if (target / "README.md").exists():
                target /= "README.md"
            media_type = mimetypes.guess_type(target)[0] or ""
            if media_type.startswith("image/") and not target.is_relative_to(DOCS):
                # mdBook only copies images under docs/, so inline the others.
                return f"](data:{media_type};base64,{base64.b64encode(target.read_bytes()).decode()})"
            path = os.path.relpath(self.path_of(target), Path(chapter["path"]).parent)
            return f"]({path}{match['anchor'] or ''})"

        chapter["content"] = CODE_OR_LINK.sub(rewrite, chapter["content"])


def main():
    if sys.argv[1:2] == ["supports"]:
        return
    _context, book = json.load(sys.stdin)
    pages = Pages(book)
    for source, chapter in pages.listed.items():
        pages.rewrite_links(source, chapter)

    added = [chapter for _, chapter in sorted(pages.added.items())]
    links = "".join(f"- [{chapter['name']}](../{chapter['path']})\n" for chapter in added)
    appendix = new_chapter("Linked files", "files/index.md", f"# Linked files\n\n{links}")
    # The sidebar derives a chapter's nesting depth from its number.
    appendix["number"] = [len(pages.listed)]
    for number, chapter in enumerate(added, 1):
        appendix["sub_items"].append({"Chapter": chapter | {"number": [*appendix["number"], number]}})
    book["items"].append({"Chapter": appendix})
    json.dump(book, sys.stdout)


if __name__ == "__main__":
    main()
