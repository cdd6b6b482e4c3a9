// Drives headless Chromium through the DevTools protocol, over pipes.

import { spawn } from "node:child_process";
import { existsSync, mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { isDeepStrictEqual } from "node:util";

// Timeout for a page to reach an expected state, in milliseconds.
const TIMEOUT_MS = 30_000;
const KEYS = {
  Enter: [13, "\r"],
  Tab: [9],
  Escape: [27],
  " ": [32, " "],
  ArrowLeft: [37],
  ArrowUp: [38],
  ArrowRight: [39],
  ArrowDown: [40],
  Delete: [46],
  s: [83, "s"],
};

export class Browser {
  #next = 1;
  #waiting = new Map();
  #session;
  // Page errors: exceptions and Content Security Policy violations.
  complaints = [];

  static async open(url, { width = 1280, height = 800 } = {}) {
    const browser = new Browser();
    browser.profile = mkdtempSync(join(tmpdir(), "d3b-browser-"));
    const flags = [
      "--headless=new",
      "--no-sandbox",
      "--disable-gpu",
      "--remote-debugging-pipe",
      `--user-data-dir=${browser.profile}`,
    ];
    browser.process = spawn("chromium", [...flags, `--window-size=${width},${height}`, "about:blank"], {
      stdio: ["ignore", "ignore", "ignore", "pipe", "pipe"],
    });
    browser.ended = new Promise((resolve) => browser.process.on("exit", resolve));
    browser.#read(browser.process.stdio[4]);
    const { targetInfos } = await browser.send("Target.getTargets");
    const { targetId } = targetInfos.find(({ type }) => type === "page");
    browser.#session = (await browser.send("Target.attachToTarget", { targetId, flatten: true })).sessionId;
    for (const domain of ["Runtime", "Log", "Page", "DOM"]) await browser.send(`${domain}.enable`);
    await browser.send("Browser.setDownloadBehavior", { behavior: "allow", downloadPath: browser.profile });
    await browser.send("Page.navigate", { url });
    return browser;
  }

  #read(pipe) {
    let rest = "";
    pipe.setEncoding("utf8");
    pipe.on("data", (data) => {
      const messages = (rest + data).split("\0");
      rest = messages.pop();
      for (const message of messages) this.#take(JSON.parse(message));
    });
  }

  #take({ id, result, error, method, params }) {
    if (method === "Runtime.exceptionThrown") this.complaints.push(params.exceptionDetails.exception?.description);
    if (method === "Log.entryAdded" && params.entry.source === "security") this.complaints.push(params.entry.text);
    const waiting = this.#waiting.get(id);
    this.#waiting.delete(id);
    if (error) waiting?.reject(new Error(error.message));
    else waiting?.resolve(result);
  }

  send(method, params = {}) {
    const id = this.#next++;
    this.process.stdio[3].write(`${JSON.stringify({ id, method, params, sessionId: this.#session })}\0`);
    return new Promise((resolve, reject) => this.#waiting.set(id, { resolve, reject }));
  }

  // Evaluates an expression in the page.
  async value(expression) {
    const { result, exceptionDetails } = await this.send("Runtime.evaluate", {
      expression,
      awaitPromise: true,
      returnByValue: true,
    });
    if (exceptionDetails) throw new Error(`${expression}: ${exceptionDetails.exception?.description}`);
    return result.value;
  }

  // Waits until an expression is true in the page, or a function returns true.
  async until(expression) {
    const look = typeof expression === "function" ? expression : () => this.value(expression);
    const end = Date.now() + TIMEOUT_MS;
    // The console reloads the page after a login or logout, which aborts a pending evaluation.
    const ignoreReload = (error) => {
      if (!/^Inspected target navigated|^Execution context was destroyed/.test(error.message)) throw error;
    };
    while (!(await Promise.resolve(look()).catch(ignoreReload))) {
      if (Date.now() > end) {
        throw new Error(`timed out waiting for: ${expression}\nPage content:\n${await this.value("document.body.innerText")}`);
      }
      await new Promise((resolve) => setTimeout(resolve, 50));
    }
  }

  // Waits until the page contains the given text.
  see(text) {
    return this.until(`document.body?.innerText.includes(${JSON.stringify(text)})`);
  }

  // Clicks the link or button with this text or label, inside the open dialog if there is one.
  async click(text) {
    const find = `[...(document.querySelector("dialog[open]") ?? document).querySelectorAll("a, button")]
      .filter((element) => element.checkVisibility() && !element.disabled)
      .find((element) => [element.textContent, element.ariaLabel].includes(${JSON.stringify(text)}))`;
    // One evaluation, because the page may redraw between two.
    await this.until(`((element) => (element?.click(), Boolean(element)))(${find})`);
  }

  // Sends a key press.
  async press(key, { ctrl = false, shift = false } = {}) {
    const [windowsVirtualKeyCode, text] = KEYS[key];
    const event = { key, code: key, windowsVirtualKeyCode, modifiers: (ctrl ? 2 : 0) + (shift ? 8 : 0) };
    await this.send("Input.dispatchKeyEvent", { type: "keyDown", text: ctrl ? undefined : text, ...event });
    await this.send("Input.dispatchKeyEvent", { type: "keyUp", ...event });
  }

  type(text) {
    return this.send("Input.insertText", { text });
  }

  // Presses Tab until the element with this text or label has focus.
  async tabTo(text) {
    const focused = `(({ ariaLabel, labels, textContent }) =>
      ariaLabel ?? labels?.[0]?.textContent ?? textContent)(document.activeElement)`;
    for (let presses = 0; presses < 60; presses++) {
      if ((await this.value(focused)) === text) return;
      await this.press("Tab");
    }
    throw new Error(`Tab never reaches ${text}`);
  }

  // Fills in dialog fields, identified by label, using the keyboard.
  async fill(texts) {
    await this.until(`Boolean(document.querySelector("dialog[open]"))`);
    for (const [label, text] of Object.entries(texts)) {
      await this.tabTo(label);
      await this.type(text);
    }
  }

  // Sets the value of the input with this label, or checks or unchecks it.
  async set(label, value) {
    const find = `[...document.querySelectorAll("input")]
      .find(({ ariaLabel, labels }) => (ariaLabel ?? labels[0]?.textContent) === ${JSON.stringify(label)})`;
    await this.until(`${find}?.disabled === false`);
    await this.value(`((input) => {
      input.${typeof value === "boolean" ? "checked" : "value"} = ${JSON.stringify(value)};
      input.dispatchEvent(new Event("input", { bubbles: true }));
    })(${find})`);
  }

  // Selects an option in the list with this label.
  async select(label, text) {
    const find = `[...document.querySelectorAll("select")]
      .find(({ ariaLabel, labels }) => (ariaLabel ?? labels[0]?.textContent) === ${JSON.stringify(label)})`;
    await this.until(`Boolean(${find})`);
    await this.value(`((list) => {
      [...list.options].find(({ text }) => text === ${JSON.stringify(text)}).selected = true;
      for (const type of ["input", "change"]) list.dispatchEvent(new Event(type, { bubbles: true }));
    })(${find})`);
  }

  // The text content of the elements that match a selector.
  texts(selector) {
    return this.value(`[...document.querySelectorAll(${JSON.stringify(selector)})].map((one) => one.textContent)`);
  }

  // Waits until the elements that match a selector have the given text content.
  async shows(selector, texts) {
    let found;
    const isShown = async () => isDeepStrictEqual((found = await this.texts(selector)), texts);
    await this.until(isShown).catch((cause) => {
      throw new Error(`${selector} has ${JSON.stringify(found)} instead of ${JSON.stringify(texts)}`, { cause });
    });
  }

  // Waits for a download, and returns its path.
  async downloaded(name) {
    const file = join(this.profile, name);
    await this.until(() => existsSync(file));
    return file;
  }

  // Selects files in the dialog's file input.
  async choose(...files) {
    const { root } = await this.send("DOM.getDocument");
    const { nodeId } = await this.send("DOM.querySelector", {
      nodeId: root.nodeId,
      selector: "dialog input[type=file]",
    });
    await this.send("DOM.setFileInputFiles", { nodeId, files });
  }

  // Drops a file onto the page.
  drop(name, content) {
    return this.value(`(() => {
      const dataTransfer = new DataTransfer();
      const bytes = new Uint8Array([${Buffer.from(content).join()}]);
      dataTransfer.items.add(new File([bytes], ${JSON.stringify(name)}, { type: "text/html" }));
      for (const type of ["dragenter", "drop"]) {
        document.body.dispatchEvent(new DragEvent(type, { dataTransfer, bubbles: true, cancelable: true }));
      }
    })()`);
  }

  async close() {
    await this.send("Browser.close").catch(() => {});
    await this.ended;
    rmSync(this.profile, { recursive: true, force: true, maxRetries: 5 });
  }
}
