// Tests the store with the real express-rate-limit. It needs a running cluster: see README.md.
import assert from "node:assert/strict";
import { createHash, randomUUID } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:http";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import express from "express";
import { rateLimit } from "express-rate-limit";
import { HoldfastStore } from "./store.mjs";

const urls = (process.env.HOLDFAST_URLS ?? "http://127.0.0.1:7480").split(",");
const timeoutMs = 40_000; // generous, for a busy machine

async function listen(t, handler) {
  const server = createServer(handler).listen(0, "127.0.0.1");
  t.after(() => server.close().closeAllConnections());
  await once(server, "listening");
  return `http://127.0.0.1:${server.address().port}`;
}

// serve starts an application whose only client has a key with unusual characters.
async function serve(t, store, options = {}) {
  const limiter = rateLimit({ windowMs: 3_600_000, limit: 5, keyGenerator: () => key, store: new HoldfastStore({ urls, timeoutMs, ...store }), ...options });
  const app = express().use(limiter).get("/", (request, response) => response.send("hello"));
  return { url: await listen(t, app), limiter };
}

const key = "2001:db8::/56";

async function until(condition) {
  while (!(await condition())) {
    await sleep(50);
  }
}

test("two servers share one limit", async (t) => {
  const prefix = randomUUID();
  const servers = [await serve(t, { prefix }), await serve(t, { prefix, urls: urls.toReversed() })];
  const responses = await Promise.all(Array.from({ length: 20 }, (_, i) => fetch(servers[i % 2].url)));
  assert.equal(responses.filter((r) => r.status === 200).length, 5);
  const rejected = responses.filter((r) => r.status === 429);
  assert.equal(rejected.length, 15);
  assert.ok(Number(rejected[0].headers.get("Retry-After")) > 3000);
});

test("getKey and resetKey", async (t) => {
  const { url, limiter } = await serve(t, { prefix: randomUUID() });
  await fetch(url);
  assert.equal((await limiter.getKey(key)).totalHits, 1);
  await limiter.resetKey(key);
  assert.equal(await limiter.getKey(key), undefined);
});

test("skipped requests are taken back", async (t) => {
  const { url, limiter } = await serve(t, { prefix: randomUUID() }, { skipFailedRequests: true });
  assert.equal((await fetch(url + "/missing")).status, 404);
  await until(async () => (await limiter.getKey(key)).totalHits === 0);
});

test("a request that cannot be taken back is not an error", async (t) => {
  const broken = await listen(t, (request, response) => response.destroy());
  await new HoldfastStore({ urls: [broken], timeoutMs: 1 }).decrement(key);
});

test("the count ends with its window", async (t) => {
  const { url, limiter } = await serve(t, { prefix: randomUUID() }, { windowMs: 300, limit: 1 });
  await fetch(url);
  await until(async () => (await limiter.getKey(key)) === undefined);
  assert.equal((await fetch(url)).status, 200);
});

test("a request whose response is lost counts once", async (t) => {
  let ttl;
  const losing = await listen(t, async (request, response) => {
    const headers = { "Idempotency-Key": request.headers["idempotency-key"], "Idempotency-TTL": request.headers["idempotency-ttl"] };
    ttl = Number(headers["Idempotency-TTL"]);
    await fetch(urls[0] + request.url, { method: request.method, headers, body: Buffer.concat(await request.toArray()) });
    response.destroy();
  });
  const { url, limiter } = await serve(t, { prefix: randomUUID(), urls: [losing, ...urls] });
  assert.equal((await fetch(url)).status, 200);
  assert.equal((await limiter.getKey(key)).totalHits, 1);
  assert.ok(ttl <= 60, `the key is kept for ${ttl} seconds`);
});

test("every key has a limit of its own, however odd it is", async (t) => {
  const long = "x".repeat(600);
  const lookalike = "sha256:" + createHash("sha256").update(long, "utf16le").digest("hex");
  const keys = [long, long + "y", lookalike, "é".repeat(300), "a\tb", "a\0", "a\u0085", "\ud800", "\ud801", "\ufffd", "😀", "", "..", "/../a", "a/add", 42];
  const { url } = await serve(t, { prefix: randomUUID() + "/" }, { limit: 1, keyGenerator: (request) => keys[request.query.i] });
  for (const status of [200, 429]) {
    for (const i of keys.keys()) {
      assert.equal((await fetch(`${url}?i=${i}`)).status, status, JSON.stringify(keys[i]));
    }
  }
});

test("a counter that an operator has set gets a window again", async (t) => {
  const prefix = randomUUID();
  const { url, limiter } = await serve(t, { prefix });
  await fetch(`${urls[0]}/api/v1/counters/${encodeURIComponent(prefix + key)}`, { method: "PUT", body: '{"value": 0}' });
  await fetch(url);
  assert.ok((await limiter.getKey(key)).resetTime);
});

test("in an outage, requests do not wait for the cluster, and afterwards they are limited again", async (t) => {
  let isDown = true;
  let attempts = 0; // probes have no idempotency key
  const proxy = await listen(t, async (request, response) => {
    attempts += "idempotency-key" in request.headers;
    if (isDown) {
      return response.destroy();
    }
    const result = await fetch(urls[0] + request.url, { method: request.method, body: Buffer.concat(await request.toArray()) });
    response.writeHead(result.status).end(await result.text());
  });
  const silent = { warn() {}, error() {} };
  const { url } = await serve(t, { prefix: randomUUID(), urls: [proxy] }, { limit: 1, passOnStoreError: true, logger: silent });

  assert.equal((await fetch(url)).status, 200);
  attempts = 0;
  for (let i = 0; i < 10; i++) {
    assert.equal((await fetch(url)).status, 200);
  }
  assert.equal(attempts, 0);

  isDown = false;
  await until(async () => (await fetch(url)).status === 429);
});
