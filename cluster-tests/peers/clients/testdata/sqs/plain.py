"""Sends each line of its input to a FIFO queue with boto3, and prints what it receives from it."""

import sys
import threading

import boto3
from botocore.config import Config
from botocore.exceptions import ClientError

sqs = boto3.client("sqs", config=Config(retries={"mode": "standard", "max_attempts": 20}))
url = sqs.create_queue(QueueName="boto3.fifo", Attributes={"FifoQueue": "true", "ContentBasedDeduplication": "true"})["QueueUrl"]


def work():
    while True:
        for message in sqs.receive_message(QueueUrl=url, MaxNumberOfMessages=10, WaitTimeSeconds=20, VisibilityTimeout=5).get("Messages", []):
            print("done", message["Body"], flush=True)
            try:
                sqs.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])
            except ClientError as error:
                print(error, file=sys.stderr)


threading.Thread(target=work, daemon=True).start()
for line in sys.stdin:
    sqs.send_message(QueueUrl=url, MessageBody=line.strip(), MessageGroupId=line.strip()[-1])
