// Prints the messages of a queue. The message "poison" always fails, and becomes visible again at once.
import { Consumer } from "sqs-consumer";

const handleMessage = async (message) => {
  if (message.Body === "poison") {
    throw new Error("cannot process this message");
  }
  console.log(`done ${message.Body}`);
  return message;
};
Consumer.create({ queueUrl: process.env.QUEUE_URL, terminateVisibilityTimeout: true, handleMessage }).on("error", console.error).start();
