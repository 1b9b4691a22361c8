"""What an operator offers to the repair service."""

from typing import Any

Repairs = Any
