// A store for express-session that keeps its sessions in Holdfast, so that all processes of a service share them.
import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import session from "express-session";

const attempts = 6;
const attemptTimeoutMs = 2000;
const longestLife = 400 * 86_400; // seconds; browsers keep no cookie longer either
const gracePeriodMs = 10_000; // for this long, the use of a replaced token is a concurrent request, and not theft

export class HoldfastStore extends session.Store {
  // urls are the HTTP addresses of some nodes. ttl is the life of a session whose cookie has no maxAge, in seconds.
  // userOf returns the id of a session's user, or undefined if nobody is logged in.
  constructor({ urls = ["http://127.0.0.1:7480"], namespace = "express", apiKey, ttl = 86_400, userOf = defaultUserOf } = {}) {
    super();
    this.userOf = userOf;
    this.urls = [...urls];
    this.namespace = namespace;
    this.ttl = ttl;
    this.headers = apiKey ? { Authorization: `Bearer ${apiKey}` } : {};
  }

  get(token, done) {
    settle(done, this.#get(token));
  }

  set(token, value, done) {
    settle(done, this.#set(token, value).catch(unlessEnded));
  }

  touch(token, value, done) {
    const tokens = value.holdfastLogin ? [value.holdfastLogin.token, token] : [token];
    settle(done, Promise.all(tokens.map((token) => this.#call("touch", { token, expires_in: this.#lifeOf(value) }))));
  }

  destroy(token, done) {
    settle(done, this.#destroy(token));
  }

  // All tokens that regenerate gives one user share a login, which is a saved session without data. They are valid only while it
  // exists, so a logout with any of them also logs out a thief who has regenerated a stolen one.
  regenerate(request, done) {
    const { cookie, holdfastLogin: login } = request.session ?? {};
    settle(done, this.#replace(request.sessionID, cookie, login).finally(() => {
      this.generate(request);
      if (login) {
        request.session.holdfastLogin = login;
      }
    }));
  }

  async #replace(token, cookie, login) {
    if (login && !(await this.#find(replaced(token)))) {
      await this.#save(replaced(token), { cookie, holdfastLogin: login, at: Date.now() }).catch(unlessEnded);
    }
    await this.#call("drop", { token });
  }

  async #get(token) {
    const current = await this.#find(token);
    const value = current ?? (await this.#find(replaced(token)));
    const login = value?.holdfastLogin;
    if (login && !(await this.#find(login.token))) {
      return null;
    }
    if (current || !value) {
      return current;
    }

    // A replaced token gives no access. At first it loads an empty session, so that a logout reaches the store.
    if (Date.now() - value.at < gracePeriodMs) {
      return { cookie: value.cookie, holdfastLogin: login };
    }
    await this.#call("drop", { token: login.token });
    return null;
  }

  async #set(token, value) {
    const user = JSON.stringify(this.userOf(value) ?? undefined);
    const login = value.holdfastLogin;
    if (login && login.user !== user) {
      if (await this.#find(replaced(token))) { // a concurrent request got an empty session, which is not a logout
        return;
      }
      await this.#call("drop", { token: login.token });
      delete value.holdfastLogin;
    }

    if (user !== undefined) {
      value.holdfastLogin ??= { user, token: `login:${randomUUID()}` };
      await this.#save(value.holdfastLogin.token, { cookie: value.cookie }); // fails if the login has ended
    }
    await this.#save(token, value);
  }

  async #destroy(token) {
    const value = (await this.#find(token)) ?? (await this.#find(replaced(token)));
    if (value?.holdfastLogin) {
      await this.#call("drop", { token: value.holdfastLogin.token });
    }
    await this.#call("drop", { token });
  }

  async #find(token) {
    const { found, data } = await this.#call("find", { token });
    return found ? JSON.parse(Buffer.from(data, "base64")) : null;
  }

  #save(token, value) {
    const data = Buffer.from(JSON.stringify(value)).toString("base64");
    return this.#call("save", { token, data, expires_in: this.#lifeOf(value) });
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

function defaultUserOf(value) {
  return value.userId ?? value.passport?.user;
}

// replaced returns the token under which the replacement of a token is recorded. Cookies are signed, so no browser can present it.
function replaced(token) {
  return `replaced:${token}`;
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
