// Tests the store with the real express-session. It needs a running cluster: see README.md.
import assert from "node:assert/strict";
import { EventEmitter, once } from "node:events";
import { createServer } from "node:http";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import express from "express";
import session from "express-session";
import { HoldfastStore } from "./store.mjs";

const urls = (process.env.HOLDFAST_URLS ?? "http://127.0.0.1:7480").split(",");

// serve starts an application. Its slow requests emit "began" on gate, and go on at "open".
async function serve(t, storeOptions = {}, cookie = {}) {
  const gate = new EventEmitter();
  const store = new HoldfastStore({ urls, apiKey: process.env.HOLDFAST_API_KEY, ...storeOptions });
  const app = express()
    .use(session({ store, cookie, secret: "secret", resave: false, saveUninitialized: false }))
    .use(async (request, response, next) => {
      if (request.query.slow) {
        gate.emit("began");
        await once(gate, "open");
      }
      next();
    })
    .get("/read", (request, response) => response.json(request.session.visits ?? 0))
    .get("/visit", (request, response) => response.json((request.session.visits = (request.session.visits ?? 0) + 1)))
    .get("/user", (request, response) => response.json(request.session.userId ?? null))
    .get("/regenerate", (request, response, next) => {
      const userId = request.query.user ?? request.session.userId;
      request.session.regenerate((error) => (error ? next(error) : response.json((request.session.userId = userId) ?? null)));
    })
    .get("/logout", (request, response, next) => request.session.destroy((error) => (error ? next(error) : response.json(0))));
  const server = createServer(app).listen(0, "127.0.0.1");
  t.after(() => server.close().closeAllConnections());
  await once(server, "listening");
  return { url: `http://127.0.0.1:${server.address().port}`, gate };
}

// browser returns a function that gets a URL, and keeps the first cookie for ever.
function browser() {
  let cookie;
  return async (url) => {
    const response = await fetch(url, { headers: cookie ? { cookie } : {} });
    cookie ??= response.headers.get("set-cookie")?.split(";")[0];
    assert.equal(response.status, 200);
    return response.json();
  };
}

test("two servers share a session, and another namespace does not", async (t) => {
  const [first, second, other] = [await serve(t), await serve(t, { urls: urls.toReversed() }), await serve(t, { namespace: "express/other" })];
  const get = browser();
  assert.equal(await get(first.url + "/visit"), 1);
  assert.equal(await get(second.url + "/visit"), 2);
  assert.equal(await get(other.url + "/read"), 0);
});

test("a request from before a logout does not bring the session back", async (t) => {
  const { url, gate } = await serve(t);
  const get = browser();
  await get(url + "/visit");
  const slow = get(url + "/visit?slow=1");
  await once(gate, "began");
  await get(url + "/logout");
  gate.emit("open");
  assert.equal(await slow, 2);
  assert.equal(await get(url + "/read"), 0);
});

test("a logout with a replaced cookie logs out its successors", async (t) => {
  const { url, gate } = await serve(t);
  const send = (path, cookie = "") => fetch(url + path, { headers: { cookie } });
  const cookieOf = async (response) => {
    await (await response).text(); // the session is saved before the body ends
    return (await response).headers.get("set-cookie").split(";")[0];
  };
  const userOf = async (cookie) => (await send("/user", cookie)).json();

  const visitor = await cookieOf(send("/visit"));
  const owner = await cookieOf(send("/regenerate?user=ann", visitor));
  const thief = await cookieOf(send("/regenerate", owner));
  await send("/logout", visitor);
  await (await send("/visit", owner)).text();
  assert.equal(await userOf(owner), null);
  assert.equal(await userOf(thief), "ann");

  const slow = cookieOf(send("/regenerate?slow=1", thief));
  await once(gate, "began");
  await send("/logout", owner);
  assert.equal(await userOf(thief), null);
  gate.emit("open");
  assert.equal(await userOf(await slow), null);
});

test("a request that changes nothing does not undo the change of another", async (t) => {
  const { url, gate } = await serve(t);
  const get = browser();
  await get(url + "/visit");
  const slow = get(url + "/read?slow=1");
  await once(gate, "began");
  await get(url + "/visit");
  gate.emit("open");
  await slow;
  assert.equal(await get(url + "/read"), 2);
});

test("a session ends with its cookie", async (t) => {
  const { url } = await serve(t, {}, { maxAge: 200 });
  const get = browser();
  await get(url + "/visit");
  do {
    await sleep(400);
  } while ((await get(url + "/read")) !== 0);
});

test("a node that is down is passed over", async (t) => {
  const { url } = await serve(t, { urls: ["http://127.0.0.1:1", ...urls] });
  assert.equal(await browser()(url + "/visit"), 1);
});
