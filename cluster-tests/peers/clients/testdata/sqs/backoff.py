"""A Celery application whose task outlasts its visibility timeout and then fails once. As a program, it enqueues that task."""

import os
import time
from urllib.parse import urlsplit

from celery import Celery

queue = {"url": os.environ["QUEUE_URL"], "backoff_policy": {n: 1 for n in range(1, 100)}, "backoff_tasks": ["slow"]}
app = Celery("backoff", broker="sqs://" + urlsplit(os.environ["AWS_ENDPOINT_URL"]).netloc)
app.conf.update(
    broker_transport_options={"is_secure": False, "polling_interval": 0.1, "wait_time_seconds": 1, "predefined_queues": {"celery": queue}},
    task_acks_late=True,
    task_acks_on_failure_or_timeout=False,
)


@app.task(name="slow")
def slow():
    if not os.path.exists("failed"):
        open("failed", "w").close()
        time.sleep(2)
        raise RuntimeError("the first attempt fails, as the test intends")
    os.write(1, b"done slow\n")


if __name__ == "__main__":
    slow.delay()
