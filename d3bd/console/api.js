// Requests to the HTTP API of this server, which d3b-http(7) describes. All paths are relative, because a proxy may serve the
// console below a path.

// How often a request is sent before its error is shown.
const TRIES = 3;
// After these errors the same request may succeed soon.
const PASSING = new Set(["overloaded", "not-ready", "outcome-unknown", "unreachable"]);
// How long reads use the state of this replica after no majority could be reached, in milliseconds.
const STALE_FOR = 10_000;

// Without this header, a browser may ask for a password by itself when the session has ended.
const OWN = { "X-Requested-With": "d3b" };

// An error of the server, or of the way to it.
export class Problem extends Error {
  constructor(status, body) {
    super(body.detail ?? body.title);
    this.status = status;
    this.code = (body.type ?? "").replace("urn:d3b:problem:", "");
    this.title = body.title;
    this.detail = body.detail;
    this.hint = body.hint;
    this.offset = body.offset;
    this.statement = body.statement;
    this.retryAfter = body.retryAfter;
  }

  // Whether the server has refused the request, so that nothing of it has happened or will happen.
  get isFinal() {
    return (this.status >= 400 && this.status < 500 && !PASSING.has(this.code)) || this.code === "disk-full";
  }

  static from(status, text, retryAfter) {
    let body;
    try {
      body = JSON.parse(text);
    } catch {
      body = { title: `The server answered with the status ${status}`, detail: text.slice(0, 500) };
    }
    return new Problem(status, { ...body, retryAfter: Number(retryAfter) || undefined });
  }

  static unreachable() {
    return new Problem(0, {
      type: "unreachable",
      title: "The server does not answer",
      detail: "The connection to this replica failed.",
      hint: "Check that d3bd runs, or open the console of another replica.",
    });
  }
}

// Makes a path, and encodes the values in it: path`v1/db/${name}`.
export const path = (texts, ...values) => String.raw({ raw: texts }, ...values.map(encodeURIComponent));

// A new idempotency key. crypto.randomUUID() exists only for HTTPS and localhost.
export function newKey() {
  const bytes = crypto.getRandomValues(new Uint8Array(16));
  return `console-${Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("")}`;
}

let logIn;
// Sets what is awaited before a request is sent again that was answered with 401.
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

// Calls `send` until it succeeds, or its error will not pass by itself. So `send` must be a read, or have an
// idempotency key.
export async function persist(send, signal) {
  for (let attempt = 1; ; attempt++) {
    try {
      return await send();
    } catch (error) {
      if (signal?.aborted || !(error instanceof Problem)) throw error;
      if (error.status === 401 && logIn) {
        await logIn();
      } else if (PASSING.has(error.code) && attempt < TRIES) {
        await pause(1000 * (error.retryAfter ?? attempt), signal);
      } else {
        throw error;
      }
    }
  }
}

// Sends a request once. Returns its response, or throws a Problem.
export async function send(method, url, { query, json, headers, signal } = {}) {
  const parameters = Object.entries(query ?? {}).filter(([, value]) => value !== undefined && value !== "");
  if (parameters.length > 0) url += `?${new URLSearchParams(parameters)}`;
  const options = { method, headers: { ...OWN, ...headers }, signal, cache: "no-store" };
  if (json !== undefined) {
    options.body = JSON.stringify(json);
    options.headers["Content-Type"] = "application/json";
  }
  let response;
  try {
    response = await fetch(url, options);
  } catch (error) {
    throw signal?.aborted ? error : Problem.unreachable();
  }
  if (response.ok) return response;
  throw Problem.from(response.status, await response.text(), response.headers.get("Retry-After"));
}

let staleUntil = 0;
// Tells listeners whether reads are answered from this replica alone, because no majority can be reached.
export const staleness = new EventTarget();

function setStale(stale) {
  if (stale !== staleUntil > 0) staleness.dispatchEvent(new CustomEvent("change", { detail: stale }));
  staleUntil = stale ? Date.now() + STALE_FOR : 0;
}

// Gets JSON. Unlike read(), it never falls back to stale data.
export async function getJson(url, options = {}) {
  return (await persist(() => send("GET", url, options), options.signal)).json();
}

// Reads. If no majority can be reached, this replica answers from what it has.
export async function read(url, { method = "GET", query, ...options } = {}) {
  const ask = (level) =>
    persist(() => send(method, url, { ...options, query: { timeout: "5s", ...query, ...level } }), options.signal);
  if (Date.now() > staleUntil) {
    try {
      const response = await ask({});
      setStale(false);
      return response;
    } catch (error) {
      if (error.code !== "no-quorum") throw error;
      setStale(true);
    }
  }
  return ask({ level: "stale" });
}

// Changes something. The key makes it safe to send the request again.
export function change(method, url, { headers, ...options } = {}) {
  headers = { "Idempotency-Key": newKey(), ...headers };
  return persist(() => send(method, url, { ...options, headers }), options.signal);
}

// Sends a file, and reports how many bytes were sent. fetch() cannot do that.
export function upload(url, file, { method = "PUT", headers, progress, signal }) {
  const attempt = () =>
    new Promise((resolve, reject) => {
      const request = new XMLHttpRequest();
      const abort = () => request.abort();
      signal.addEventListener("abort", abort);
      request.open(method, url);
      for (const [name, value] of Object.entries({ ...OWN, ...headers })) request.setRequestHeader(name, value);
      request.upload.onprogress = (event) => progress(event.loaded, event.total);
      request.onload = () => {
        if (request.status < 300) resolve(JSON.parse(request.responseText));
        else reject(Problem.from(request.status, request.responseText, request.getResponseHeader("Retry-After")));
      };
      request.onerror = () => reject(Problem.unreachable());
      request.onabort = () => reject(signal.reason);
      request.onloadend = () => signal.removeEventListener("abort", abort);
      request.send(file);
    });
  return persist(attempt, signal);
}

// The lines of a response, as they arrive.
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
    // The server stops its work when the client goes away.
    reader.cancel().catch(() => {});
  }
}
