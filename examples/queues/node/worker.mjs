// A worker with ten tasks at a time, heartbeats, and a graceful stop.
import { Consumer } from "sqs-consumer";
import { QueueUrl, sqs } from "./queue.mjs";

const worker = Consumer.create({
  sqs,
  queueUrl: QueueUrl,
  batchSize: 10,
  visibilityTimeout: 30,
  heartbeatInterval: 10,
  waitTimeSeconds: 5, // a stop waits for the poll, because an aborted one could hide messages
  async handleMessage(message) {
    console.log(`welcome, ${JSON.parse(message.Body).to}`);
    return message; // completes the task; after an exception, it runs again
  },
});
worker.on("error", console.error).on("processing_error", console.error);
for (const signal of ["SIGINT", "SIGTERM"]) {
  process.once(signal, () => worker.stop());
}
worker.start();
