// The client and the queue that send.mjs and worker.mjs share. The SDK reads the endpoint and the key from the environment.
import { CreateQueueCommand, SQSClient } from "@aws-sdk/client-sqs";

// Further attempts bridge the election of a new leader.
export const sqs = new SQSClient({ maxAttempts: 8 });

export const { QueueUrl } = await sqs.send(new CreateQueueCommand({ QueueName: "mail" }));
