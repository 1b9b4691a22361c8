"""The route from which the web page learns what to show."""

from typing import Annotated

from fastapi import APIRouter, Query
from starlette.responses import Response

from fluvial.serving.api.context import REVALIDATED, Caller, CurrentApi
from fluvial.serving.api.declaration import DeclarationAnswer
from fluvial.serving.api.openapi import PROBLEMS
from fluvial.serving.api.parameters import NoParameters

declaration_router = APIRouter(responses=PROBLEMS)


@declaration_router.get("/v1/declaration", response_model=DeclarationAnswer, summary="Declarations")
async def declaration(parameters: Annotated[NoParameters, Query()], api: CurrentApi, access: Caller) -> Response:
    """The SQL of views, how their measures relate, and the graph that connects them with tables and topics."""
    text = api.declaration.visible_to(access).model_dump_json()
    return Response(text, media_type="application/json", headers=REVALIDATED)
