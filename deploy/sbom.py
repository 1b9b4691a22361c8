"""Convert a lock file to a software bill of materials: ``python deploy/sbom.py < requirements.lock > sbom.json``.

The format is CycloneDX 1.6 in JSON. `make sbom` passes the packages of the container image. The libraries of the web page
are added from their own lock file.
"""

import base64
import json
import re
import sys
import tomllib
from pathlib import Path
from typing import Any
from urllib.parse import quote

PROJECT = Path(__file__).parents[1] / "pyproject.toml"
PAGE_LOCK = Path(__file__).parent / "page-libraries" / "package-lock.json"
# A pinned package with its hashes, one for each file that the index has of this version.
PACKAGE = re.compile(r"^([\w.-]+)==([^\s;\\]+)((?:.*\\\n)*.*)", re.MULTILINE)
HASH = re.compile(r"--hash=sha256:([0-9a-f]{64})")


def bill_of_materials(lock: str) -> dict[str, Any]:
    """Return the bill of materials of fluvial with the packages in the text of a lock file."""
    project = tomllib.loads(PROJECT.read_text())["project"]
    components = [_component(name, version, HASH.findall(rest)) for name, version, rest in PACKAGE.findall(lock)]
    root = _component(project["name"], project["version"], []) | {"type": "application"}
    return {
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "version": 1,
        "metadata": {"component": root | {"licenses": [{"license": {"id": project["license"]}}]}},
        "components": components + _list_page_libraries(),
    }


def _list_page_libraries() -> list[dict[str, Any]]:
    components = []
    for path, package in json.loads(PAGE_LOCK.read_text())["packages"].items():
        if not path or package.get("dev"):
            continue
        name = path.rpartition("node_modules/")[2]
        url = f"pkg:npm/{quote(name)}@{package['version']}"
        digest = base64.b64decode(package["integrity"].removeprefix("sha512-")).hex()
        components.append(
            {
                "type": "library",
                "bom-ref": url,
                "name": name,
                "version": package["version"],
                "purl": url,
                "licenses": [{"license": {"id": package["license"]}}],
                "externalReferences": [
                    {"type": "distribution", "url": url, "hashes": [{"alg": "SHA-512", "content": digest}]}
                ],
            }
        )
    return components


def _component(name: str, version: str, hashes: list[str]) -> dict[str, Any]:
    url = f"pkg:pypi/{name}@{version}"
    files = [
        {"type": "distribution", "url": url, "hashes": [{"alg": "SHA-256", "content": digest}]} for digest in hashes
    ]
    found = {"type": "library", "bom-ref": url, "name": name, "version": version, "purl": url}
    return found | ({"externalReferences": files} if files else {})


if __name__ == "__main__":
    json.dump(bill_of_materials(sys.stdin.read()), sys.stdout, indent=1)
