"""Hooks of MkDocs: make a site of pages that are written to be read in the repository.

A link may lead to any file or folder of the repository; the site gets a page that shows it.
"""

import json
import posixpath
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from pymdownx.slugs import slugify
from reference_pages import render_api, render_error_messages, render_policies

ROOT = Path(__file__).parents[2]
TOP_PAGES = {
    "README.md": "index.md",
    "CONTRIBUTING.md": "contributing.md",
    "CHANGELOG.md": "changelog.md",
}
PICTURES = (".png", ".svg", ".jpg", ".pdf")
LANGUAGES = {".py": "python", ".yaml": "yaml", ".cff": "yaml", ".toml": "toml", ".graphml": "xml"}
# Code is matched too, so that what only looks like a link in it is passed over.
CODE_OR_LINK = re.compile(
    r"^(?P<fence>`{3,})(?P<language>\w*)[^\n]*(?P<code>\n.*?^(?P=fence))$"
    r"|`[^`\n]+`"
    r"|\]\((?![a-z]+:)(?P<path>[^)\s#]+)(?P<anchor>#[^)\s]*)?"
    r'(?P<title> "\w+")?\)',
    re.MULTILINE | re.DOTALL,
)


def on_config(config: MkDocsConfig) -> None:
    """Give headings the anchors that they have on GitHub."""
    config.mdx_configs["toc"]["slugify"] = slugify(case="lower")


def on_files(files: Files, config: MkDocsConfig) -> None:
    """Add the generated pages and all that is linked outside docs/, and point the links there."""
    waiting = {f"docs/{file.src_uri}": file.content_string for file in files.documentation_pages()}
    waiting |= {path: render_path(path) for path in TOP_PAGES}
    waiting |= {
        "docs/reference/api.md": render_api(),
        "docs/reference/policies.md": render_policies(),
        "docs/reference/error-messages.md": render_error_messages(ROOT),
    }
    seen = set(waiting)
    while waiting:
        path, text = waiting.popitem()
        text, linked = convert_page(path, text)
        if page := files.get_file_from_path(locate_in_site(path)):
            page.content_string = text
        else:
            files.append(File.generated(config, locate_in_site(path), content=text))
        for target in sorted(linked - seen):
            seen.add(target)
            if target.endswith(PICTURES):
                source = str(ROOT / target)
                files.append(File.generated(config, locate_in_site(target), abs_src_path=source))
            else:
                waiting[target] = render_path(target)


def locate_in_site(path: str) -> str:
    """Return the name in the site of a path of the repository."""
    if path.startswith("docs/") and not path.endswith(".py"):
        return path.removeprefix("docs/")
    if path in TOP_PAGES:
        return TOP_PAGES[path]
    name = re.sub(r"(^|/)\.", r"\1_", path)  # MkDocs leaves out what is hidden
    return f"repository/{name}" + ("" if path.endswith((".md", *PICTURES)) else ".md")


def convert_page(path: str, text: str) -> tuple[str, set[str]]:
    """Return the text of the page at `path` for the site, and the paths that the site must add."""
    linked = set()

    def convert(match: re.Match[str]) -> str:
        if match["fence"]:  # what follows the language is meant for tests/project/test_docs.py
            return match["fence"] + match["language"] + match["code"]
        if not match["path"]:
            return match[0]
        target = posixpath.normpath(posixpath.join(posixpath.dirname(path), match["path"]))
        name = locate_in_site(target)
        # A link to nothing, or out of the repository, gets no page: MkDocs then refuses it.
        if name.startswith("repository/") and not target.startswith(("../", "/")):
            linked.update([target] if (ROOT / target).exists() else [])
        link = posixpath.relpath(name, posixpath.dirname(locate_in_site(path)) or ".")
        return f"]({link}{match['anchor'] or ''}{match['title'] or ''})"

    return CODE_OR_LINK.sub(convert, text), linked


def render_path(path: str) -> str:
    """Return a page that shows a file or a folder of the repository."""
    file = ROOT / path
    if file.suffix == ".md":
        return file.read_text("utf-8")
    if file.is_dir():
        names = sorted(item.name for item in file.glob("[!._]*.*") if item.is_file())
        body = "\n".join(f"- [`{name}`]({file.name}/{name})" for name in names)
    elif file.suffix == ".ipynb":
        cells = [
            (cell["cell_type"], "".join(cell["source"]))
            for cell in json.loads(file.read_bytes())["cells"]
        ]
        body = "\n\n".join(
            f"````python\n{text}\n````" if kind == "code" else text for kind, text in cells
        )
    else:
        body = f"````{LANGUAGES.get(file.suffix, 'text')}\n{file.read_text('utf-8')}\n````"
    return f"---\nsearch:\n  exclude: true\n---\n# `{path}`\n\n{body}\n"
