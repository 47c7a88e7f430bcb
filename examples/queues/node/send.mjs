// usage: node send.mjs NAME
import { SendMessageCommand } from "@aws-sdk/client-sqs";
import { QueueUrl, sqs } from "./queue.mjs";

const { MessageId } = await sqs.send(new SendMessageCommand({ QueueUrl, MessageBody: JSON.stringify({ to: process.argv[2] }) }));
console.log(`enqueued task ${MessageId}`);
