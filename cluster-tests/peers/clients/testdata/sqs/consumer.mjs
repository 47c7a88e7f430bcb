// Sends each line of its input to a queue, and prints what sqs-consumer receives from it.
import { createInterface } from "node:readline";
import { CreateQueueCommand, SendMessageCommand, SQSClient } from "@aws-sdk/client-sqs";
import { Consumer } from "sqs-consumer";

const sqs = new SQSClient({ maxAttempts: 20 });
const { QueueUrl } = await sqs.send(new CreateQueueCommand({ QueueName: "node" }));
const handleMessage = async (message) => {
  console.log(`done ${message.Body}`);
  return message;
};
Consumer.create({ sqs, queueUrl: QueueUrl, batchSize: 10, visibilityTimeout: 5, heartbeatInterval: 2, handleMessage }).on("error", console.error).start();
for await (const MessageBody of createInterface({ input: process.stdin })) {
  await sqs.send(new SendMessageCommand({ QueueUrl, MessageBody }));
}
