"""A Celery application. `celery -A tasks worker` runs its tasks, and `python tasks.py NAME` enqueues one."""

import os
import sys
from urllib.parse import urlsplit

from celery import Celery
from kombu.asynchronous.aws import connection

# A worker polls with a client of its own, which ignores this variable and would silently receive nothing.
if "AWS_CA_BUNDLE" in os.environ:
    connection.get_cert_path = lambda _: os.environ["AWS_CA_BUNDLE"]

endpoint = urlsplit(os.environ["AWS_ENDPOINT_URL"])
app = Celery("tasks", broker=f"sqs://{endpoint.netloc}")
app.conf.update(
    # Celery sends no heartbeats, so the timeout must be longer than any task.
    broker_transport_options={"is_secure": endpoint.scheme == "https", "visibility_timeout": 3600},
    # Otherwise Celery deletes a message before it runs the task, and a crash loses it.
    task_acks_late=True,
    task_reject_on_worker_lost=True,
)


@app.task
def welcome(to):
    print(f"welcome, {to}")


if __name__ == "__main__":
    print("enqueued", welcome.delay(sys.argv[1]).id)
