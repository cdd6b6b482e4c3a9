// DOM helpers. Strings always become text nodes, never HTML.

// Debounce delay for search boxes, in milliseconds.
export const SEARCH_DELAY = 250;

// Creates an element: h("a", { href: "#/", onclick: go }, "Home").
export function h(tag, attributes, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else if (value === true) element.setAttribute(name, "");
    else if (value !== false && value !== undefined && value !== null) element.setAttribute(name, value);
  }
  element.append(...children.flat().filter((child) => child !== undefined && child !== null && child !== false));
  return element;
}

const UNITS = ["B", "KiB", "MiB", "GiB", "TiB"];
export function size(bytes) {
  let unit = 0;
  while (bytes >= 1024 && unit < UNITS.length - 1) {
    bytes /= 1024;
    unit += 1;
  }
  return `${unit === 0 || bytes >= 100 ? Math.round(bytes) : bytes.toFixed(1)} ${UNITS[unit]}`;
}

const NUMBER = new Intl.NumberFormat("en");
export const number = (value) => NUMBER.format(value);
export const count = (value, one, many = `${one}s`) => `${number(value)} ${value === 1 ? one : many}`;

const DATE = new Intl.DateTimeFormat("en-CA", { dateStyle: "short", timeStyle: "medium", hourCycle: "h23" });
// Formats a date as "2026-11-24 08:15:00", in the local time zone.
export const localTime = (date) => DATE.format(date).replace(",", "");

// Renders a server timestamp in the local time zone.
export function time(text) {
  const date = new Date(text);
  if (Number.isNaN(date.getTime())) return text;
  return h("time", { datetime: text, title: text }, localTime(date));
}

// Renders an error with its detail and hint.
export function errorBox(error) {
  if (error.name === "AbortError") return "";
  return h(
    "div",
    { class: "problem", role: "alert" },
    h("strong", {}, error.title ?? "Internal console error"),
    h("p", {}, error.detail ?? String(error)),
    error.isInDoubt && h("p", {}, "The change may or may not have been saved."),
    error.hint && h("p", { class: "hint" }, error.hint),
  );
}

// Shows a notification for a few seconds.
export function toast(text) {
  const note = h("div", { class: "toast" }, text);
  document.getElementById("toasts").append(note);
  setTimeout(() => note.remove(), 6000);
}

let labels = 0;
// A form field with a label and an optional hint.
export function field(label, input, hint) {
  const id = `field-${(labels += 1)}`;
  input.id = id;
  if (hint) input.setAttribute("aria-describedby", `${id}-hint`);
  return h(
    "div",
    { class: "field" },
    h("label", { for: id }, label),
    input,
    hint && h("small", { id: `${id}-hint` }, hint),
  );
}

// A required input for a name, which browsers must not correct or complete.
export const nameInput = (value) =>
  h("input", { value, required: true, autocomplete: "off", autocapitalize: "none", spellcheck: "false" });

// A titled box.
export const panel = (title, ...children) => h("section", { class: "panel" }, h("h2", {}, title), ...children);

// Preformatted text with a Copy button. `content` is the text as shown.
export function copyable(label, text, content = text) {
  const pre = h("pre", {}, content);
  async function copy() {
    getSelection().selectAllChildren(pre);
    // navigator.clipboard is only available in secure contexts.
    if (navigator.clipboard) await navigator.clipboard.writeText(text);
    else document.execCommand("copy");
    toast("Copied.");
  }
  const button = h("button", { type: "button", class: "plain", "aria-label": `Copy ${label}`, onclick: copy }, "Copy");
  return h("div", { class: "copyable" }, pre, button);
}

// Shows a modal dialog. If `submit` is given, a button labelled `action` calls it, and the dialog stays open until it
// succeeds. Resolves to the result of `submit`, or undefined if cancelled.
export function dialog({ title, body, action, danger, wide, submit, required }) {
  return new Promise((resolve) => {
    let running;
    let result;
    const notice = h("div", {});
    const status = h("div", { class: "progress", "aria-live": "polite" });
    const go = submit && h("button", { class: danger ? "danger" : "primary" }, action);
    const cancel = h("button", { type: "button", onclick: () => close() }, submit ? "Cancel" : "Close");
    const form = h(
      "form",
      { onsubmit: run },
      h("h2", {}, title),
      body,
      notice,
      status,
      h("footer", {}, !required && cancel, go),
    );
    const box = h("dialog", { class: wide ? "wide" : "", "aria-label": title }, form);

    function close() {
      if (running) toast("Cancelled. A request that already reached the cluster may still take effect.");
      running?.abort();
      box.close();
    }

    async function run(event) {
      event.preventDefault();
      if (!submit || running) return;
      running = new AbortController();
      const fields = [...form.elements].filter((element) => element !== cancel && !element.disabled);
      for (const element of fields) element.disabled = true;
      notice.replaceChildren();
      status.replaceChildren("Waiting for the cluster…");
      try {
        result = await submit({ signal: running.signal, status });
        box.close();
      } catch (error) {
        notice.replaceChildren(errorBox(error));
        for (const element of fields) element.disabled = false;
        fields[0]?.focus();
      } finally {
        running = undefined;
        status.replaceChildren();
      }
    }

    // Escape must not abort an upload or dismiss a required dialog. Browsers always close a dialog on the second
    // "cancel" event, so the key press itself is blocked.
    const stay = (event) => (running || required) && event.preventDefault();
    box.addEventListener("cancel", stay);
    box.addEventListener("keydown", (event) => event.key === "Escape" && stay(event));
    box.addEventListener("close", () => {
      running?.abort();
      box.remove();
      resolve(result);
    });
    document.body.append(box);
    box.showModal();
    if (danger) cancel.focus();
  });
}

// Accepts files dropped onto the page until `signal` aborts.
export function onDrop(text, signal, onFiles) {
  const cover = h("div", { class: "drop" }, h("p", {}, text));
  const holdsFiles = (event) =>
    event.dataTransfer?.types.includes("Files") && !document.querySelector("dialog[open]");
  const show = (event) => {
    if (!holdsFiles(event)) return;
    event.preventDefault();
    document.body.append(cover);
  };
  addEventListener("dragenter", show, { signal });
  addEventListener("dragover", show, { signal });
  cover.addEventListener("dragleave", () => cover.remove());
  addEventListener(
    "drop",
    (event) => {
      cover.remove();
      if (!holdsFiles(event)) return;
      event.preventDefault();
      onFiles([...event.dataTransfer.files]);
    },
    { signal },
  );
}

// A paginated table with a "Show more" button. `list[items]` holds a page's items, and `list.next` is the cursor for
// the next page.
export function pageOf(head, list, items, row, next) {
  const body = h("tbody", {}, list[items].map(row));
  const titles = head.map(([text, kind]) => (text ? h("th", { scope: "col", class: kind }, text) : h("td", {})));
  const more = h("button", { hidden: list.next === undefined }, "Show more");
  const notice = h("div", {});
  more.addEventListener("click", async () => {
    more.disabled = true;
    try {
      list = await next(list.next);
      body.append(...list[items].map(row));
      more.hidden = list.next === undefined;
      notice.replaceChildren();
    } catch (error) {
      notice.replaceChildren(errorBox(error));
    } finally {
      more.disabled = false;
    }
  });
  return h("div", {}, h("table", { class: "list" }, h("thead", {}, h("tr", {}, titles)), body), notice, more);
}

// Updates an element's children, keeping unchanged nodes so that a button does not lose focus.
export function patch(element, children) {
  if (element.childNodes.length !== children.length) return element.replaceChildren(...children);
  for (const [index, old] of [...element.childNodes].entries()) {
    const next = children[index];
    if (old.cloneNode().isEqualNode(next.cloneNode())) patch(old, [...next.childNodes]);
    else old.replaceWith(next);
  }
}

// Calls `load(text, signal)` when the user pauses typing in a search box, and aborts the previous call. Returns a
// function that calls it immediately.
export function onSearch(input, signal, load) {
  let running;
  let typing;
  function run() {
    clearTimeout(typing);
    running?.abort();
    running = new AbortController();
    return load(input.value.trim(), AbortSignal.any([signal, running.signal]));
  }
  input.addEventListener("input", () => {
    clearTimeout(typing);
    typing = setTimeout(run, SEARCH_DELAY);
  });
  return run;
}

// Runs a task while the tab is visible, and restarts it when the user returns. Browsers allow only a few connections
// per server, so hidden tabs must release theirs.
export function whileVisible(signal, task) {
  let running;
  const onVisibilityChange = () => {
    if (document.hidden) {
      running?.abort();
      running = undefined;
    } else if (!running) {
      running = new AbortController();
      task(AbortSignal.any([signal, running.signal])).catch((error) => {
        if (error.name !== "AbortError") throw error;
      });
    }
  };
  document.addEventListener("visibilitychange", onVisibilityChange, { signal });
  onVisibilityChange();
}

// Re-renders the current page.
export const reload = () => dispatchEvent(new HashChangeEvent("hashchange"));

// Saves a blob as a download.
export function save(blob, name) {
  const url = URL.createObjectURL(blob);
  h("a", { href: url, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(url), 60_000);
}
