// Client for this server's HTTP API (see d3b-http(7)). All paths are relative, because a proxy may serve the console
// under a path prefix.

// Maximum number of attempts per request.
const ATTEMPTS_MAX = 3;
// Transient errors that are worth retrying.
const TRANSIENT = new Set(["overloaded", "not-ready", "outcome-unknown", "unreachable"]);
// How long to keep using stale reads after losing quorum, in milliseconds.
const STALE_MS = 10_000;

// Without this header, the browser may show its own password prompt when the session expires.
const BASE_HEADERS = { "X-Requested-With": "d3b" };

// An error response or a network failure.
export class ApiError extends Error {
  constructor(status, body) {
    super(body.detail ?? body.title);
    this.status = status;
    this.code = (body.type ?? "").replace("urn:d3b:problem:", "");
    this.title = body.title;
    this.detail = body.detail;
    this.reason = body.reason;
    this.effect = body.effect;
    this.settled = body.settled ?? false;
    this.objectName = body.name;
    this.hint = body.hint;
    this.offset = body.offset;
    this.statement = body.statement;
    this.retryAfter = body.retryAfter;
  }

  // Whether this attempt was definitely rejected. For a write, use `isInDoubt`.
  get isFinal() {
    if (this.effect === "unknown") return false;
    return (this.status >= 400 && this.status < 500 && !TRANSIENT.has(this.code)) || this.code === "disk-full";
  }

  static from(status, text, retryAfter) {
    let body;
    try {
      body = JSON.parse(text);
    } catch {
      body = { title: `Unexpected HTTP status ${status}`, detail: text.slice(0, 500) };
    }
    return new ApiError(status, { ...body, retryAfter: Number(retryAfter) || undefined });
  }

  static unreachable() {
    return new ApiError(0, {
      type: "unreachable",
      title: "Cannot reach the server",
      detail: "The connection to this replica failed.",
      hint: "Check that d3bd is running, or open another replica's console.",
    });
  }
}

// Template tag that URL-encodes the interpolated values: path`v1/db/${name}`.
export const path = (texts, ...values) => String.raw({ raw: texts }, ...values.map(encodeURIComponent));

// Generates an idempotency key. crypto.randomUUID() is only available in secure contexts.
export function newKey() {
  const bytes = crypto.getRandomValues(new Uint8Array(16));
  return `console-${Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("")}`;
}

// The keys of writes with an attempt whose outcome is unknown.
const keysInDoubt = new Set();

// Like withRetries(), for a write. An error has `isInDoubt` unless no attempt with this key has taken effect or ever will.
async function write(send, key, signal) {
  try {
    return await withRetries(send, signal);
  } catch (error) {
    throw Object.assign(error, { isInDoubt: !hasFailed(key, error) });
  }
}

function hasFailed(key, error) {
  if (!error.isFinal || error.followsLostAttempt) keysInDoubt.add(key);
  else if (!keysInDoubt.has(key)) return true;
  return error.isFinal && error.settled && keysInDoubt.delete(key);
}

let logIn;
// Sets the handler to await before retrying a request that failed with 401.
export function onUnauthorized(handler) {
  logIn = handler;
}

export function pause(milliseconds, signal) {
  return new Promise((resolve, reject) => {
    const timer = setTimeout(resolve, milliseconds);
    signal?.addEventListener("abort", () => {
      clearTimeout(timer);
      reject(signal.reason);
    });
  });
}

// Calls `send` until it succeeds or fails with a non-transient error. `send` must be a read or carry an idempotency
// key.
export async function withRetries(send, signal) {
  let followsLostAttempt = false;
  for (let attempt = 1; ; attempt++) {
    try {
      return await send();
    } catch (error) {
      if (signal?.aborted || !(error instanceof ApiError)) throw error;
      error.followsLostAttempt = followsLostAttempt;
      followsLostAttempt ||= !error.isFinal;
      if (error.status === 401 && logIn) {
        await logIn();
      } else if (TRANSIENT.has(error.code) && attempt < ATTEMPTS_MAX) {
        await pause(1000 * (error.retryAfter ?? attempt), signal);
      } else {
        throw error;
      }
    }
  }
}

// Awaits a response or its body. A response that is cut off is lost too.
async function receive(promise, signal) {
  try {
    return await promise;
  } catch (error) {
    throw signal?.aborted ? error : ApiError.unreachable();
  }
}

// Sends a request once. Returns the response or throws a ApiError.
export async function send(method, url, { query, json, headers, signal } = {}) {
  const parameters = Object.entries(query ?? {}).filter(([, value]) => value !== undefined && value !== "");
  if (parameters.length > 0) url += `?${new URLSearchParams(parameters)}`;
  const options = { method, headers: { ...BASE_HEADERS, ...headers }, signal, cache: "no-store" };
  if (json !== undefined) {
    options.body = JSON.stringify(json);
    options.headers["Content-Type"] = "application/json";
  }
  const response = await receive(fetch(url, options), signal);
  if (response.ok) return response;
  throw ApiError.from(response.status, await receive(response.text(), signal), response.headers.get("Retry-After"));
}

let staleUntil = 0;
// Notifies listeners when reads fall back to local data because there is no quorum, and when they recover.
export const staleness = new EventTarget();

function setStale(stale) {
  if (stale !== staleUntil > 0) staleness.dispatchEvent(new CustomEvent("change", { detail: stale }));
  staleUntil = stale ? Date.now() + STALE_MS : 0;
}

// Fetches JSON. Unlike read(), never falls back to stale data.
export async function getJson(url, options = {}) {
  return (await withRetries(() => send("GET", url, options), options.signal)).json();
}

// Performs a read, falling back to this replica's local data if there is no quorum.
export async function read(url, { method = "GET", query, ...options } = {}) {
  const request = (level) =>
    withRetries(() => send(method, url, { ...options, query: { timeout: "5s", ...query, ...level } }), options.signal);
  if (Date.now() > staleUntil) {
    try {
      const response = await request({});
      setStale(false);
      return response;
    } catch (error) {
      if (error.code !== "no-quorum") throw error;
      setStale(true);
    }
  }
  return request({ level: "stale" });
}

// Performs a write. The idempotency key makes it safe to retry.
export function change(method, url, { headers, ...options } = {}) {
  headers = { "Idempotency-Key": newKey(), ...headers };
  async function attempt() {
    const response = await send(method, url, { ...options, headers });
    await receive(response.clone().arrayBuffer(), options.signal);
    return response;
  }
  return write(attempt, headers["Idempotency-Key"], options.signal);
}

// Uploads a file with progress reports, which fetch() does not support.
export function upload(url, file, { method = "PUT", headers, progress, signal }) {
  const attempt = () =>
    new Promise((resolve, reject) => {
      const request = new XMLHttpRequest();
      const abort = () => request.abort();
      signal.addEventListener("abort", abort);
      request.open(method, url);
      const allHeaders = { ...BASE_HEADERS, ...headers };
      for (const [name, value] of Object.entries(allHeaders)) request.setRequestHeader(name, value);
      request.upload.onprogress = (event) => progress(event.loaded, event.total);
      request.onload = () => {
        if (request.status < 300) resolve(JSON.parse(request.responseText));
        else reject(ApiError.from(request.status, request.responseText, request.getResponseHeader("Retry-After")));
      };
      request.onerror = () => reject(ApiError.unreachable());
      request.onabort = () => reject(signal.reason);
      request.onloadend = () => signal.removeEventListener("abort", abort);
      request.send(file);
    });
  const key = headers?.["Idempotency-Key"];
  return key ? write(attempt, key, signal) : withRetries(attempt, signal);
}

// Yields the lines of a response as they arrive.
export async function* lines(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  try {
    for (;;) {
      const { value, done } = await reader.read();
      if (done) break;
      rest += value;
      if (!value.includes("\n")) continue;
      const complete = rest.split("\n");
      rest = complete.pop();
      yield* complete;
    }
    if (rest !== "") yield rest;
  } finally {
    // Cancelling the stream stops the query on the server.
    reader.cancel().catch(() => {});
  }
}
