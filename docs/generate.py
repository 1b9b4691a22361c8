"""Generate the pages in docs/reference from the code: ``python docs/generate.py``. A test checks that they are current."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent))

from generated import api, commands, metrics, python, settings, topics

REFERENCE = Path(__file__).parent / "reference"


def pages() -> dict[Path, str]:
    """Return the text of every generated page by its path."""
    return {
        REFERENCE / "api.md": api.page(),
        REFERENCE / "cli.md": commands.page(),
        REFERENCE / "metrics.md": metrics.page(),
        REFERENCE / "python.md": python.page(),
        REFERENCE / "settings.md": settings.page(),
        REFERENCE / "topics-and-schemas.md": topics.page(),
    }


if __name__ == "__main__":
    for path, text in pages().items():
        path.write_text(text, encoding="utf-8")
        sys.stdout.write(f"{path}\n")
