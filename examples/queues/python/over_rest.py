"""A producer and a worker over REST. Usage: over_rest.py enqueue ADDRESS | work"""

import json
import os
import sys
import time
import urllib.error
import urllib.request

BASE = os.environ.get("HOLDFAST_URL", "http://127.0.0.1:7480") + "/api/v1"


def post(path, **body):
    request = urllib.request.Request(BASE + path, json.dumps(body).encode(), {"Content-Type": "application/json"})
    with urllib.request.urlopen(request, timeout=40) as response:
        return json.load(response)


def handle(payload):
    print("welcome,", payload["to"], flush=True)
    return {"sent": True}


def report(task, verb, **body):
    """Repeating is safe: the lease token lets only one report take effect."""
    for _ in range(30):
        try:
            post(f"/tasks/{task['task_id']}/{verb}", lease_token=task["lease_token"], **body)
            return
        except OSError as error:
            print(f"cannot {verb}: {error}", file=sys.stderr)
            status = error.code if isinstance(error, urllib.error.HTTPError) else None
            if status in (400, 403, 413) and verb == "complete":  # another attempt would repeat the work and be refused again
                return report(task, "fail", error=f"the completion was refused: {error}", permanent=True)
            if status in (400, 403, 409, 413):  # 409: the lease was lost
                return
            time.sleep(1)


def work():
    while True:
        try:
            leased = post("/lease", queues=["mail"], types=["welcome"], worker_id="python", lease_seconds=30, wait_seconds=20)
        except OSError as error:
            print(f"cannot lease: {error}", file=sys.stderr)
            time.sleep(1)
            continue
        for task in leased["tasks"]:
            try:
                result = handle(task["payload"])
            except Exception as error:
                report(task, "fail", error=repr(error))
            else:
                report(task, "complete", result=result)


match sys.argv[1:]:
    case ["enqueue", to]:
        print(post("/queues/mail/tasks", type="welcome", payload={"to": to})["task_id"])
    case ["work"]:
        work()
    case _:
        sys.exit(__doc__)
