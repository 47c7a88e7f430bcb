// A producer and a worker over REST.
import { setTimeout as sleep } from "node:timers/promises";

const base = (process.env.HOLDFAST_URL ?? "http://127.0.0.1:7480") + "/api/v1";

async function post(path, body) {
  const response = await fetch(base + path, {
    method: "POST",
    headers: { "Content-Type": "application/json" },
    body: JSON.stringify(body),
    signal: AbortSignal.timeout(40_000),
  });
  if (!response.ok) throw Object.assign(new Error(await response.text()), { status: response.status });
  return response.json();
}

async function handle(task) {
  console.log("welcome,", task.payload.to);
  return { sent: true };
}

// Repeating is safe: the lease token lets only one report take effect.
async function report(task, verb, body) {
  for (let i = 0; i < 30; i++) {
    try {
      return await post(`/tasks/${task.task_id}/${verb}`, { lease_token: task.lease_token, ...body });
    } catch (error) {
      console.error(`cannot ${verb}: ${error.message}`);
      const refused = [400, 403, 413].includes(error.status);
      if (refused && verb === "complete") { // another attempt would repeat the work and be refused again
        return report(task, "fail", { error: `the completion was refused: ${error.message}`, permanent: true });
      }
      if (refused || error.status === 409) return; // 409: the lease was lost
      await sleep(1000);
    }
  }
}

async function work() {
  for (;;) {
    try {
      const { tasks } = await post("/lease", { queues: ["mail"], types: ["welcome"], worker_id: "node", lease_seconds: 30, wait_seconds: 20 });
      for (const task of tasks) {
        await handle(task).then(
          (result) => report(task, "complete", { result }),
          (error) => report(task, "fail", { error: String(error) }),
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
  console.log((await post("/queues/mail/tasks", { type: "welcome", payload: { to } })).task_id);
} else if (command === "work") {
  await work();
} else {
  console.error("usage: node rest.mjs enqueue ADDRESS | work");
  process.exitCode = 2;
}
