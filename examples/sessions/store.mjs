// A store for express-session that keeps its sessions in Holdfast, so that all processes of a service share them.
import { setTimeout as sleep } from "node:timers/promises";
import session from "express-session";

const attempts = 6;
const attemptTimeoutMs = 2000;
const longestLife = 400 * 86_400; // seconds; browsers keep no cookie longer either

export class HoldfastStore extends session.Store {
  // urls are the HTTP addresses of some nodes. ttl is the life of a session whose cookie has no maxAge, in seconds.
  constructor({ urls = ["http://127.0.0.1:7480"], namespace = "express", apiKey, ttl = 86_400 } = {}) {
    super();
    this.urls = [...urls];
    this.namespace = namespace;
    this.ttl = ttl;
    this.headers = apiKey ? { Authorization: `Bearer ${apiKey}` } : {};
  }

  get(token, done) {
    const decode = ({ found, data }) => (found ? JSON.parse(Buffer.from(data, "base64")) : null);
    settle(done, this.#call("find", { token }).then(decode));
  }

  set(token, value, done) {
    const data = Buffer.from(JSON.stringify(value)).toString("base64");
    settle(done, this.#call("save", { token, data, expires_in: this.#lifeOf(value) }).catch(unlessEnded));
  }

  touch(token, value, done) {
    settle(done, this.#call("touch", { token, expires_in: this.#lifeOf(value) }));
  }

  destroy(token, done) {
    settle(done, this.#call("drop", { token }));
  }

  // A touch does not change the saved cookie, so its expires can be out of date. Each request renews the whole maxAge.
  #lifeOf({ cookie }) {
    const seconds = cookie?.originalMaxAge == null ? this.ttl : cookie.originalMaxAge / 1000;
    return Math.min(Math.max(seconds, 0.001), longestLife);
  }

  // #call tries one node after the other. All four calls are safe to repeat.
  async #call(verb, fields) {
    const body = JSON.stringify({ namespace: this.namespace, ...fields });
    let failure;
    for (let attempt = 0; attempt < attempts; attempt++) {
      const url = this.urls[0];
      let response, result;
      try {
        const signal = AbortSignal.timeout(attemptTimeoutMs);
        response = await fetch(`${url}/api/v1/saved-sessions/${verb}`, { method: "POST", headers: this.headers, body, signal });
        result = await response.json();
      } catch (error) {
        failure = error;
      }
      if (result && response.ok) {
        return result;
      }
      if (result) {
        failure = Object.assign(new Error(`holdfast: ${result.detail}`), { reason: result.reason });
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

// A request that began before a logout saves the session when it ends. Holdfast rejects that, and the request has not failed.
function unlessEnded(error) {
  if (error.reason !== "CONFLICT") {
    throw error;
  }
}

function settle(done, promise) {
  promise.then((value) => done?.(null, value), (error) => done?.(error));
}
