"""MkDocs hooks. They adapt the manual, which is also read in a checkout, to the site."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

ROOT = Path(__file__).resolve().parents[1]


def on_config(config: MkDocsConfig) -> None:
    """Build the navigation from the headings and lists of index.md."""
    nav: list[dict[str, Any]] = [{"Contents": "index.md"}]
    for section in (ROOT / "docs/index.md").read_text().split("\n## ")[1:]:
        links = re.findall(r"^- \[(.+?)\]\((.+?)\)", section, re.MULTILINE)
        nav.append({section.partition("\n")[0]: [{title: page} for title, page in links]})
    config.nav = [*nav, {"Changelog": "CHANGELOG.md"}]


def on_files(files: Files, config: MkDocsConfig) -> None:
    changelog = (ROOT / "CHANGELOG.md").read_text().replace("](docs/", "](")
    files.append(File.generated(config, "CHANGELOG.md", content=changelog))


def on_page_markdown(markdown: str, **_: Any) -> str:
    """Remove the fence labels that tests use, and the links to files that the site lacks."""
    markdown = re.sub(r"^(```\w+) .+$", r"\1", markdown, flags=re.MULTILINE)
    markdown = markdown.replace("../CHANGELOG.md", "CHANGELOG.md")
    return re.sub(r"\[([^\]]+)\]\(\.\./\.\./[^)]+\)", r"\1", markdown)


def on_post_build(config: MkDocsConfig) -> None:
    """Index only the manual's sections. An entry for a whole page repeats its sections in the results."""
    path = Path(config.site_dir, "search/search_index.json")
    index = json.loads(path.read_bytes())
    index["docs"] = [entry for entry in index["docs"] if re.match("(?!CHANGELOG).+#", entry["location"])]
    path.write_text(json.dumps(index))
