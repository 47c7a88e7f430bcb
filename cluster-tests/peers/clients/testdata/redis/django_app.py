"""Django with its sessions in its Redis cache."""

import os
from wsgiref.simple_server import make_server

from django.conf import settings
from django.core.cache import cache
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path

settings.configure(
    SECRET_KEY="test",
    ALLOWED_HOSTS=["*"],
    ROOT_URLCONF=__name__,
    DEBUG_PROPAGATE_EXCEPTIONS=True,
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    SESSION_ENGINE="django.contrib.sessions.backends.cache",
    CACHES={
        "default": {
            "BACKEND": "django.core.cache.backends.redis.RedisCache",
            "LOCATION": os.environ["REDIS_URL"] + "?retry_on_timeout=true",
        }
    },
)


def login(request):
    request.session["user"] = request.GET["user"]
    return HttpResponse()


def user(request):
    return HttpResponse(request.session.get("user", ""))


def logout(request):
    request.session.flush()
    return HttpResponse()


def count(request):
    cache.add("count", 0, timeout=3600)
    return HttpResponse(cache.incr("count"))


def other(request):
    # set_many is a transaction, so its keys need one hash tag.
    values = {"{cart}:a": b"\x00\xff", "{cart}:b": [1, 2]}
    cache.set_many(values, timeout=3600)
    assert cache.get_many([*values, "missing"]) == values
    assert not cache.add("{cart}:a", 1)
    assert cache.touch("{cart}:a", None)
    assert not cache.touch("missing", 3600)

    cache.delete_many(values)
    assert not cache.has_key("{cart}:a")
    return HttpResponse()


urlpatterns = [path(view.__name__, view) for view in (login, user, logout, count, other)]
make_server("127.0.0.1", int(os.environ["PORT"]), get_wsgi_application()).serve_forever()
