// A producer and a worker over gRPC.
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import grpc from "@grpc/grpc-js";
import loader from "@grpc/proto-loader";

// protobufjs, which the loader installs, has google/api/annotations.proto.
const includeDirs = ["../../../api/proto", "node_modules/protobufjs"].map((dir) => fileURLToPath(new URL(dir, import.meta.url)));
const definition = loader.loadSync("holdfast/queues/v1/tasks.proto", { includeDirs, keepCase: true, defaults: true });
const { Tasks } = grpc.loadPackageDefinition(definition).holdfast.queues.v1;
const client = new Tasks(process.env.HOLDFAST_ADDR ?? "127.0.0.1:7400", grpc.credentials.createInsecure());

const call = (method, request) => promisify(client[method]).call(client, request, { deadline: Date.now() + 40_000 });
const encode = (value) => Buffer.from(JSON.stringify(value));

async function handle(task) {
  console.log("welcome,", JSON.parse(task.payload).to);
  return encode({ sent: true });
}

// Repeating is safe: the lease token lets only one report take effect.
async function report(task, method, request) {
  for (let i = 0; i < 30; i++) {
    try {
      return await call(method, { task_id: task.task_id, lease_token: task.lease_token, ...request });
    } catch (error) {
      console.error(`cannot report: ${error.message}`);
      const refused = [grpc.status.INVALID_ARGUMENT, grpc.status.PERMISSION_DENIED].includes(error.code);
      if (refused && method === "Complete") { // another attempt would repeat the work and be refused again
        return report(task, "Fail", { error: `the completion was refused: ${error.message}`, permanent: true });
      }
      if (refused || error.code === grpc.status.ABORTED) return; // ABORTED: the lease was lost
      await sleep(1000);
    }
  }
}

async function work() {
  for (;;) {
    try {
      const { tasks } = await call("Lease", { queues: ["mail"], types: ["welcome"], worker_id: "node", lease_seconds: 30, wait_seconds: 20 });
      for (const task of tasks) {
        await handle(task).then(
          (result) => report(task, "Complete", { result }),
          (error) => report(task, "Fail", { error: String(error) }),
        );
      }
    } catch (error) {
      console.error(`cannot lease: ${error.message}`);
      await sleep(1000);
    }
  }
}

const [command, to] = process.argv.slice(2);
if (command === "enqueue" && to) {
  console.log((await call("Enqueue", { queue: "mail", type: "welcome", payload: encode({ to }) })).task_id);
} else if (command === "work") {
  await work();
} else {
  console.error("usage: node grpc.mjs enqueue ADDRESS | work");
  process.exitCode = 2;
}
