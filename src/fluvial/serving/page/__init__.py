"""The web page of `fluvial api`: static files without a build step, and their HTTP headers.

Each screen is a query string of ``/`` (``/?view=views&table=…``), so a server only needs the routes ``GET /`` (`INDEX`) and
``GET /static/…`` (`STATIC`). The libraries in ``static/vendor/`` are written by ``deploy/page-libraries/build.js``.
"""

from collections.abc import Mapping
from pathlib import Path
from types import MappingProxyType

STATIC = Path(__file__).parent / "static"
INDEX = STATIC / "index.html"

# No inline scripts or styles, no external resources, and no markup or scripts from strings.
CONTENT_SECURITY_POLICY = "; ".join(
    (
        "default-src 'none'",
        "script-src 'self'",
        "style-src 'self'",
        "img-src 'self'",
        "connect-src 'self'",
        "base-uri 'none'",
        "form-action 'none'",
        "frame-ancestors 'none'",
        "require-trusted-types-for 'script'",
        "trusted-types 'none'",
    )
)

HEADERS: Mapping[str, str] = MappingProxyType(
    {
        "Content-Security-Policy": CONTENT_SECURITY_POLICY,
        "X-Content-Type-Options": "nosniff",
        "Referrer-Policy": "no-referrer",
        "Cross-Origin-Opener-Policy": "same-origin",
        # File names have no version, so browsers revalidate each time; ETags make this cheap.
        "Cache-Control": "no-cache",
    }
)
