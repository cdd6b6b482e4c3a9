// The SQL editor: a transparent textarea over a highlighted copy of its text, so that selection, undo, input methods
// and screen readers work natively.

import { h } from "./dom.js";
import { coloured } from "./syntax.js";

export class Editor {
  // The open completion list: {from, items, chosen}. `from` is the start of the word to replace.
  #offer;
  // Sequence number of completion requests, used to drop stale responses.
  #requestId = 0;

  // `complete` receives the text, the cursor position and whether completion was explicitly requested. See
  // completion.js.
  constructor(text, complete) {
    this.complete = complete;
    this.field = h("textarea", {
      spellcheck: "false",
      autocapitalize: "none",
      autocomplete: "off",
      "aria-label": "SQL",
      "aria-autocomplete": "list",
      "aria-controls": "completions",
      placeholder: "SELECT name FROM sqlite_schema",
      oninput: (event) => this.#input(event),
      onkeydown: (event) => this.#press(event),
      onblur: () => this.close(),
      onpointerdown: () => this.close(),
    });
    this.copy = h("pre", { "aria-hidden": "true" });
    // Clicking the list must not take focus from the textarea.
    const onmousedown = (event) => event.preventDefault();
    this.list = h("ul", { id: "completions", role: "listbox", "aria-label": "Completions", hidden: true, onmousedown });
    this.element = h("div", { class: "editor" }, h("div", {}, h("div", {}, this.copy, this.field)), this.list);
    this.field.value = text;
    this.underline();
  }

  // Redraws the text, optionally underlining a range as an error.
  underline(from = 0, to = 0) {
    const { value } = this.field;
    const wrong = to > from ? [h("mark", {}, value.slice(from, to))] : [];
    // The trailing newline gives an empty last line its height.
    this.copy.replaceChildren(...coloured(value.slice(0, from)), ...wrong, ...coloured(value.slice(to)), "\n");
    wrong[0]?.scrollIntoView({ block: "nearest" });
  }

  // Replaces a range of the text. execCommand is deprecated, but no other API preserves undo.
  replace(text, from = 0, to = this.field.value.length) {
    this.field.focus();
    this.field.setSelectionRange(from, to);
    document.execCommand("insertText", false, text);
    this.close();
  }

  close() {
    this.#requestId += 1;
    this.#show(undefined);
  }

  #input({ inputType, data, isComposing }) {
    this.underline();
    const isTyped = inputType === "insertText" && data !== null && !isComposing;
    if (isTyped || (this.#offer && inputType === "deleteContentBackward")) this.#suggest(false);
    else this.close();
  }

  async #suggest(isExplicit) {
    const requestId = (this.#requestId += 1);
    const offer = await this.complete(this.field.value, this.field.selectionStart, isExplicit);
    if (requestId === this.#requestId) this.#show(offer?.items.length > 0 ? { ...offer, chosen: 0 } : undefined);
  }

  #press(event) {
    const { key, ctrlKey, metaKey, shiftKey } = event;
    const offer = this.#offer;
    const step = { ArrowDown: 1, ArrowUp: -1 }[key];
    if (key === " " && ctrlKey) this.#suggest(true);
    else if (!offer || ctrlKey || metaKey || shiftKey || event.isComposing) return;
    else if (step) this.#show({ ...offer, chosen: (offer.chosen + step + offer.items.length) % offer.items.length });
    else if (key === "Enter" || key === "Tab") this.#accept(offer.chosen);
    else if (key === "Escape") this.close();
    else return /^(Arrow|Home|End|Page)/.test(key) && this.close();
    event.preventDefault();
  }

  #accept(index) {
    this.replace(this.#offer.items[index].sql, this.#offer.from, this.field.selectionStart);
  }

  #show(offer) {
    this.#offer = offer;
    this.list.hidden = !offer;
    if (!offer) return this.field.removeAttribute("aria-activedescendant");
    const option = ({ name, note }, index) =>
      h(
        "li",
        {
          id: `completion-${index}`,
          role: "option",
          "aria-selected": String(index === offer.chosen),
          onclick: () => this.#accept(index),
        },
        h("span", {}, name),
        h("small", {}, note),
      );
    this.list.replaceChildren(...offer.items.map(option));
    this.field.setAttribute("aria-activedescendant", `completion-${offer.chosen}`);
    const [word, frame] = [this.#rectOf(offer.from), this.element.getBoundingClientRect()];
    this.list.style.left = `${Math.max(0, Math.min(word.left - frame.left, frame.width - this.list.offsetWidth))}px`;
    this.list.style.top = `${word.bottom - frame.top + 4}px`;
    this.list.children[offer.chosen].scrollIntoView({ block: "nearest" });
  }

  // Returns the screen rectangle of a character.
  #rectOf(index) {
    const walker = document.createTreeWalker(this.copy, NodeFilter.SHOW_TEXT);
    let node = walker.nextNode();
    for (; index >= node.length; node = walker.nextNode()) index -= node.length;
    const range = document.createRange();
    range.setStart(node, index);
    range.setEnd(node, index + 1);
    return range.getBoundingClientRect();
  }
}
