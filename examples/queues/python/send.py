"""Enqueues a task for the worker in ../node, or for one in Go. usage: python send.py NAME"""

import json
import sys

import boto3

queue = boto3.resource("sqs").create_queue(QueueName="mail")
sent = queue.send_message(MessageBody=json.dumps({"to": sys.argv[1]}))
print("enqueued task", sent["MessageId"])
