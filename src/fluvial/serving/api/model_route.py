"""A faster kind of FastAPI route, which validates all query parameters as one pydantic model.

FastAPI's own validation and dependency injection take as long as all the rest of a lookup by key, so these routes bypass both.
FastAPI still documents them.
"""

from collections.abc import Callable, Coroutine
from typing import Any, get_origin

from fastapi import Request
from fastapi.exceptions import RequestValidationError
from fastapi.routing import APIRoute
from pydantic import BaseModel, ValidationError
from starlette.responses import Response

from fluvial.serving.api.context import api_of, caller


class ModelRoute(APIRoute):
    """A route whose function takes ``parameters`` (a model of all parameters), ``request``, ``api`` and ``access``."""

    def get_route_handler(self) -> Callable[[Request], Coroutine[Any, Any, Response]]:
        """Return the handler of requests; see FastAPI's custom routes."""
        [parameters] = self.dependant.query_params
        model = parameters.field_info.annotation
        assert isinstance(model, type)
        assert issubclass(model, BaseModel)
        lists = {f.alias or name for name, f in model.model_fields.items() if get_origin(f.annotation) is list}

        async def answer(request: Request) -> Response:
            access = await caller(request, None)
            values: dict[str, Any] = {}
            for name, value in request.query_params.multi_items():
                if name in lists:
                    values.setdefault(name, []).append(value)
                else:
                    values[name] = value
            try:
                validated = model.model_validate(values)
            except ValidationError as e:
                raise RequestValidationError(
                    [{**error, "loc": ("query", *error["loc"])} for error in e.errors()]
                ) from None
            response: Response = await self.endpoint(validated, request, await api_of(request), access)
            return response

        return answer
