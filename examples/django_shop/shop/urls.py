from django.http import HttpRequest, JsonResponse
from django.urls import path
from django.views.decorators.http import require_GET, require_POST

from . import stock


@require_GET
def show(_request: HttpRequest, product: str) -> JsonResponse:
    return JsonResponse({"left": stock.count(product)})


@require_POST
def buy(_request: HttpRequest, product: str) -> JsonResponse:
    return JsonResponse({"left": stock.take_one(product)})


urlpatterns = [path("<product>", show), path("<product>/buy", buy)]
