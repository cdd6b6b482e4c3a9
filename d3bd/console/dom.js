// Builds the parts of pages. Texts become text nodes, never HTML.

// Makes an element: h("a", { href: "#/", onclick: go }, "Home").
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
// A time of the server, in the time zone of the reader.
export function time(text) {
  const date = new Date(text);
  if (Number.isNaN(date.getTime())) return text;
  return h("time", { datetime: text, title: text }, DATE.format(date).replace(",", ""));
}

// Shows an error with its cause, and what can be done.
export function problem(error) {
  if (error.name === "AbortError") return "";
  return h(
    "div",
    { class: "problem", role: "alert" },
    h("strong", {}, error.title ?? "This console made a mistake"),
    h("p", {}, error.detail ?? String(error)),
    error.hint && h("p", { class: "hint" }, error.hint),
  );
}

// Says for some seconds that something has happened.
export function toast(text) {
  const note = h("div", { class: "toast" }, text);
  document.getElementById("toasts").append(note);
  setTimeout(() => note.remove(), 6000);
}

let labels = 0;
// A field with its label, and perhaps an explanation.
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

// Shows a dialog. With `submit`, it has a button `action` that calls it, and the dialog stays open until that has
// succeeded. Returns what `submit` returned, or undefined if the user has cancelled.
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
      if (running) toast("The console waits no longer. What the cluster has received in full may still take effect.");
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
        notice.replaceChildren(problem(error));
        for (const element of fields) element.disabled = false;
        fields[0]?.focus();
      } finally {
        running = undefined;
        status.replaceChildren();
      }
    }

    // Escape must not end an upload, nor a dialog that the user needs to go on. Browsers close a dialog at the second
    // "cancel" in any case, so the key must not cause one.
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

// Lets the user drop files onto the page, as long as it is shown.
export function onDrop(text, signal, take) {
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
      take([...event.dataTransfer.files]);
    },
    { signal },
  );
}

// A table that shows the first page of a list, and more when the user asks. `list[items]` are the items of a page, and
// `list.next` leads to the next one.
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
      notice.replaceChildren(problem(error));
    } finally {
      more.disabled = false;
    }
  });
  return h("div", {}, h("table", { class: "list" }, h("thead", {}, h("tr", {}, titles)), body), notice, more);
}

// Runs a task while the page can be seen, and starts it again when the user comes back. A browser has only few
// connections to a server, which hidden pages must not keep.
export function whileVisible(signal, task) {
  let running;
  const look = () => {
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
  document.addEventListener("visibilitychange", look, { signal });
  look();
}

// Shows the present page again.
export const reload = () => dispatchEvent(new HashChangeEvent("hashchange"));

// Offers bytes as a file to save.
export function save(blob, name) {
  const url = URL.createObjectURL(blob);
  h("a", { href: url, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(url), 60_000);
}
