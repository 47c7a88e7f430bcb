"""Flask with Flask-Session, on redis-py in RESP3."""

import os

import redis
from flask import Flask, request, session
from flask_session import Session

client = redis.from_url(os.environ["REDIS_URL"] + "?retry_on_timeout=true", protocol=3)
app = Flask(__name__)
app.config.update(SESSION_TYPE="redis", SESSION_REDIS=client)
Session(app)


@app.post("/login")
def login():
    session["user"] = request.args["user"]
    return ""


@app.post("/user")
def user():
    return session.get("user", "")


@app.post("/logout")
def logout():
    session.clear()
    return ""


@app.post("/count")
def count():
    return str(client.incr("flask:count"))


@app.post("/other")
def other():
    # A pipeline of redis-py is a transaction by default.
    assert client.pipeline().set("flask:n", 1).incr("flask:n").getdel("flask:n").execute() == [True, 2, b"2"]
    assert client.info()["loading"] == 0
    return ""


app.run(port=int(os.environ["PORT"]))
