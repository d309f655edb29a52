"""Adds what Debian 12's MkDocs 1.4 lacks. In strict mode, every warning fails the build."""

import html
import json
import logging
import re
from pathlib import Path
from urllib.parse import unquote, urlsplit

log = logging.getLogger("mkdocs.hooks")

# The result of write_search_script must load before the theme's script. The style makes room for
# wide code blocks, and keeps the names in tables in one piece.
HEAD = """<script src="search/inline.js"></script>
<style>.md-grid { max-width: 80rem } .md-typeset td code { word-break: normal }</style>"""


def on_config(config):
    """Takes the navigation from the headings and tables of the manual's README."""
    docs = Path(config.docs_dir)
    readme = (docs / "README.md").read_text("utf-8")
    config.nav, unlisted = [{"Contents": "README.md"}], {page.name for page in docs.glob("*.md")}
    for section in readme.split("\n## ")[1:]:
        rows = re.findall(r"^\| \[(.+?)\]\((.+?)\)", section, re.MULTILINE)
        config.nav.append({section.split("\n")[0]: [{title: page} for title, page in rows]})
        unlisted -= {page for _, page in rows}
    for page in sorted(unlisted - {"README.md"}):
        log.warning(f"{page} is in no table of README.md")


def on_post_page(output, page, config):
    return output.replace("</head>", HEAD + "</head>", 1)


def on_post_build(config):
    site = Path(config.site_dir)
    write_search_script(site)
    check_links(site)


def write_search_script(site):
    """Gives the theme its search index and worker, which a page opened as a file cannot fetch."""
    index = (site / "search/search_index.json").read_text("utf-8")
    worker = next(site.glob("assets/javascripts/workers/search.*.js")).read_text("utf-8")
    (site / "search/inline.js").write_text(
        f"var __search = {{index: Promise.resolve({index}),"
        f" worker: URL.createObjectURL(new Blob([{json.dumps(worker)}]))}};",
        "utf-8",
    )


def check_links(site):
    """Requires each relative link to lead to a file of the manual, and to an anchor that exists.

    The Debian package has the manual without the source tree, so a page names other files instead
    of linking to them.
    """
    files = {path.resolve() for path in site.rglob("*") if path.is_file()}
    pages = {path.resolve(): path.read_text("utf-8") for path in site.glob("*.html")}
    for page, text in pages.items():
        article = text.partition("<article")[2].partition("</article>")[0]
        for link in re.findall(r'<(?:a|img) [^>]*?(?:href|src)="([^"]*)"', article):
            url = urlsplit(html.unescape(link))
            if url.scheme:
                continue
            target = (site / unquote(url.path or page.name)).resolve()
            has_anchor = not url.fragment or f' id="{unquote(url.fragment)}"' in pages.get(target, "")
            if target not in files or not has_anchor:
                log.warning(f"{page.stem}.md has a broken link: {link}")

        # Markdown leaves [text][name] as it is if no line defines the name.
        prose = re.sub(r"<code.*?</code>", "code", article, flags=re.DOTALL)
        for link in re.findall(r"\[[^][]+\]\[[^][]*\]", prose):
            log.warning(f"{page.stem}.md has an undefined link: {link}")
