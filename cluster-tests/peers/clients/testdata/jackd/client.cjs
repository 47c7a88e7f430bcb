// Takes a job through all states with jackd. The argument is the server's port.
const assert = require("node:assert/strict");
const Jackd = require("jackd");

async function main() {
  const connect = () => new Jackd().connect({ host: "127.0.0.1", port: Number(process.argv[2]) });
  const producer = await connect();
  const worker = await connect();
  assert.equal(await producer.use("node"), "node");
  assert.equal(await worker.watch("node"), 2);
  assert.equal(await worker.ignore("default"), 1);
  await assert.rejects(worker.reserveWithTimeout(0), /TIMED_OUT/);

  const waiting = worker.reserve();
  const payload = Buffer.from("two\r\nlines");
  const id = await producer.put(payload.toString(), { priority: 7, ttr: 3600 });
  const job = { id, payload };
  assert.deepEqual(await waiting, job);
  await worker.touch(id);
  await worker.release(id, { priority: 8, delay: 3600 });
  assert.deepEqual(await producer.peekDelayed(), job);
  await producer.kickJob(id);
  assert.deepEqual(await worker.reserveJob(Number(id)), job);
  await worker.bury(id, 9);
  assert.deepEqual(await producer.peekBuried(), job);
  assert.equal(await producer.kick(10), 1);
  assert.match(await producer.statsJob(id), /state: ready\npri: 9\n/);
  assert.match(await producer.statsTube("node"), /current-jobs-ready: 1\n/);
  assert.match(await producer.listTubes(), /- node\n/);
  await worker.delete(id);
  await assert.rejects(producer.peek(id), /NOT_FOUND/);
  process.exit(0);
}

process.exitCode = 1; // unless main reaches its end
main();
