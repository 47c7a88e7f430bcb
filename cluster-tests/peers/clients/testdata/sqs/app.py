"""A Celery application. As a program, it enqueues a task for each line of its input."""

import os
import sys
from urllib.parse import urlsplit

from celery import Celery

app = Celery("app", broker="sqs://" + urlsplit(os.environ["AWS_ENDPOINT_URL"]).netloc)
app.conf.update(broker_transport_options={"is_secure": False, "visibility_timeout": 10, "polling_interval": 0.01}, task_acks_late=True)


@app.task(name="note")
def note(line):
    os.write(1, f"done {line}\n".encode())


if __name__ == "__main__":
    for line in sys.stdin:
        note.delay(line.strip())
