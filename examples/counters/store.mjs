// A store for express-rate-limit that keeps its counts in Holdfast, so that all processes of a service share them.
import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";

const attempts = 5;
const attemptTimeoutMs = 2000;
// How long the cluster remembers an idempotency key. It must outlast all attempts of a call; the default of a day would waste records.
const keyTTLSeconds = "30";

export class HoldfastStore {
  // urls are the HTTP addresses of some nodes. Each limiter needs a store with a prefix of its own.
  constructor({ urls = ["http://127.0.0.1:7480"], prefix = "express/", apiKey } = {}) {
    this.urls = [...urls];
    this.prefix = prefix;
    this.headers = apiKey ? { Authorization: `Bearer ${apiKey}` } : {};
  }

  init({ windowMs }) {
    this.ttl = windowMs / 1000;
  }

  async get(key) {
    const counter = await this.#call("GET", key);
    return counter.expires_at ? hits(counter) : undefined;
  }

  async increment(key) {
    return hits(await this.#call("POST", key, "/add", { ttl: this.ttl }));
  }

  async decrement(key) {
    // With min, this cannot create a counter after its window has ended.
    await this.#call("POST", key, "/add", { delta: -1, min: 0 });
  }

  async resetKey(key) {
    await this.#call("DELETE", key);
  }

  // #call tries one node after the other. A change needs an idempotency key for that, or it could take effect twice.
  async #call(method, key, suffix = "", body = undefined) {
    const path = `/api/v1/counters/${encodeURIComponent(this.prefix + key)}${suffix}`;
    const headers = { ...this.headers, "Idempotency-Key": randomUUID(), "Idempotency-TTL": keyTTLSeconds };
    let failure;
    for (let attempt = 0; attempt < attempts; attempt++) {
      const url = this.urls[0];
      let response, result;
      try {
        response = await fetch(url + path, { method, headers, body: JSON.stringify(body), signal: AbortSignal.timeout(attemptTimeoutMs) });
        result = await response.json();
      } catch (error) {
        failure = error;
      }
      if (result && response.ok) {
        return result;
      }
      if (result) {
        failure = new Error(`holdfast: ${result.detail}`);
        if (!result.retryable && result.reason !== "OUTCOME_UNKNOWN") {
          break;
        }
      }
      if (this.urls[0] === url) { // another call may have moved on already
        this.urls.push(this.urls.shift());
      }
      await sleep(100 * 2 ** attempt);
    }
    throw failure;
  }
}

function hits(counter) {
  return { totalHits: Number(counter.value), resetTime: counter.expires_at ? new Date(counter.expires_at) : undefined };
}
