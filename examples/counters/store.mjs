// A store for express-rate-limit that keeps its counts in Holdfast, so that all processes of a service share them.
import { createHash, randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";

const minAttempts = 5;
const probeIntervalMs = 250;
const maxKeyBytes = 512;
const hashMark = "sha256:";

export class HoldfastStore {
  // The error that opened the circuit breaker. It is undefined while the cluster is available.
  #outage;

  // urls are the HTTP addresses of some nodes. Each limiter needs a store with a prefix of its own. timeoutMs limits a call with
  // all its retries.
  constructor({ urls = ["http://127.0.0.1:7480"], prefix = "express/", apiKey, timeoutMs = 6000 } = {}) {
    this.urls = [...urls];
    this.prefix = prefix;
    this.timeoutMs = timeoutMs;
    this.headers = apiKey ? { Authorization: `Bearer ${apiKey}` } : {};
  }

  init({ windowMs }) {
    this.ttl = windowMs / 1000;
  }

  async get(key) {
    const counter = await this.#call("GET", key);
    return counter.expires_at || counter.value !== "0" ? hits(counter) : undefined;
  }

  async increment(key) {
    return hits(await this.#call("POST", key, "/add", { ttl: this.ttl }));
  }

  async decrement(key) {
    try {
      // With min, this cannot create a counter after its window has ended.
      await this.#call("POST", key, "/add", { delta: -1, min: 0 });
    } catch {
      // The request stays counted. express-rate-limit 7 does not catch an error of decrement, so it would end the process.
    }
  }

  async resetKey(key) {
    await this.#call("DELETE", key);
  }

  // #call tries one node after the other. If none can serve the call, it opens the circuit breaker, so that later calls fail at once.
  async #call(method, key, suffix = "", body = undefined) {
    const path = `/api/v1/counters/${encodeURIComponent(counterKey(this.prefix, String(key)))}`;
    const attempts = Math.max(minAttempts, this.urls.length);
    const deadline = performance.now() + this.timeoutMs;

    // The idempotency key keeps a retry from taking effect twice. It must outlast all attempts; the default of a day would waste records.
    const headers = { "Idempotency-Key": randomUUID(), "Idempotency-TTL": String(Math.ceil(this.timeoutMs / 1000) + 20) };

    for (let attempt = 1; !this.#outage; attempt++) {
      try {
        return await this.#send(path + suffix, { method, headers, body }, deadline - performance.now());
      } catch (error) {
        if (error.permanent) {
          throw error;
        }

        const backoffMs = Math.min(50 * 2 ** attempt, 800);
        if (attempt < attempts && performance.now() + backoffMs < deadline) {
          await sleep(backoffMs);
        } else if (!this.#outage) {
          this.#outage = error;
          this.#probe(path);
        }
      }
    }
    throw new Error(`holdfast is unavailable: ${this.#outage.message}`, { cause: this.#outage });
  }

  // #probe closes the circuit breaker once the counter at path can be written again. It runs in the background, so no request waits for it.
  async #probe(path) {
    while (this.#outage) {
      await sleep(probeIntervalMs, undefined, { ref: false });
      try {
        await this.#send(path + "/add", { method: "POST", body: { delta: 0, ttl: this.ttl } });
        this.#outage = undefined;
      } catch (error) {
        this.#outage = error.permanent ? undefined : error;
      }
    }
  }

  // #send makes one attempt, on the first node. Unless its error is permanent, that node goes to the end of the list.
  async #send(path, { method, headers, body }, remainingMs = Infinity) {
    const url = this.urls[0];
    const timeoutMs = Math.max(1, Math.ceil(Math.min(remainingMs, this.timeoutMs / 3))); // leaves time for other nodes
    try {
      const request = { method, headers: { ...this.headers, ...headers }, body: JSON.stringify(body), signal: AbortSignal.timeout(timeoutMs) };
      const response = await fetch(url + path, request);
      const result = await response.json();
      if (response.ok) {
        return result;
      }

      // The error of a proxy has no member retryable.
      const permanent = result.retryable === false && result.reason !== "OUTCOME_UNKNOWN";
      throw Object.assign(new Error(`holdfast: ${result.detail ?? response.status}`), { permanent });
    } catch (error) {
      if (!error.permanent && this.urls[0] === url) { // another call may have moved on already
        this.urls.push(this.urls.shift());
      }
      throw error;
    }
  }
}

// counterKey returns the name of a key's counter. A key often comes from the client that is being limited, which must not be able to make
// the store fail, so a key that Holdfast would reject is hashed. So is a key that looks like a hash, or it could share another key's counter.
function counterKey(prefix, key) {
  const name = prefix + key;
  const isValid = Buffer.byteLength(name) <= maxKeyBytes && !/[\p{Cc}\p{Cs}]/u.test(key) && !["", ".", ".."].includes(name);
  if (isValid && !key.startsWith(hashMark)) {
    return name;
  }

  // Unlike UTF-8, UTF-16 keeps unpaired surrogates apart.
  return prefix + hashMark + createHash("sha256").update(key, "utf16le").digest("hex");
}

function hits(counter) {
  return { totalHits: Number(counter.value), resetTime: counter.expires_at ? new Date(counter.expires_at) : undefined };
}
