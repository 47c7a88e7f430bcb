// Express with express-session. The argument selects the Redis client: node-redis with connect-redis, or ioredis.
import assert from "node:assert/strict";
import { promisify } from "node:util";
import { RedisStore } from "connect-redis";
import express from "express";
import session from "express-session";
import Redis from "ioredis";
import { createClient } from "redis";

async function withNodeRedis(url) {
  const client = await createClient({ url }).on("error", console.error).connect();
  const store = new RedisStore({ client });

  // These methods of the store use SCAN, MGET and DEL with several keys.
  async function other() {
    const few = new RedisStore({ client, prefix: "few:", scanCount: 50 });
    const call = (method, ...args) => promisify(few[method]).call(few, ...args);
    const ids = ["a", "b", "c"];
    for (const id of ids) await call("set", id, { cookie: {}, user: id });
    assert.deepEqual((await call("all")).map((found) => found.user).sort(), ids);

    await call("clear");
    assert.equal(await call("length"), 0);
  }

  return { client, store, other };
}

// connect-redis does not support ioredis, so this store sends the same commands.
function withIORedis(url) {
  const client = new Redis(url, { keyPrefix: "ioredis:" }).on("error", console.error);
  const settle = (promise, done) => promise.then((result) => done(null, result), done);
  const store = Object.assign(new session.Store(), {
    get: (id, done) => settle(client.get(id).then(JSON.parse), done),
    set: (id, data, done) => settle(client.set(id, JSON.stringify(data), "EX", 3600), done),
    destroy: (id, done) => settle(client.del(id), done),
  });

  async function other() {
    const results = await client.multi().set("n", 1, "EX", 3600).incrby("n", 2).getdel("n").exec();
    assert.deepEqual(results, [[null, "OK"], [null, 3], [null, "3"]]);
  }

  return { client, store, other };
}

const { client, store, other } = await { "node-redis": withNodeRedis, ioredis: withIORedis }[process.argv[2]](process.env.REDIS_URL);
const app = express();
app.use(session({ store, secret: "test", resave: false, saveUninitialized: false }));

app.post("/login", async (req, res) => {
  req.session.user = req.query.user;
  await promisify(req.session.save).call(req.session); // the automatic save reports an error only after the response
  res.end();
});

app.post("/user", (req, res) => res.send(req.session.user ?? ""));

app.post("/logout", async (req, res) => {
  await promisify(req.session.destroy).call(req.session);
  res.end();
});

app.post("/count", async (req, res) => res.send(String(await client.incr("count"))));

app.post("/other", async (req, res) => {
  await other();
  res.end();
});

app.listen(process.env.PORT, "127.0.0.1");
