// Uploads files with a progress bar.

import { newKey, upload } from "./api.js";
import { h, size } from "./dom.js";

// An error that the console itself has found.
export function refusal(title, detail, hint) {
  return Object.assign(new Error(detail), { title, detail, hint });
}

// Refuses a file that is not an SQLite database before it is sent.
export async function checkDatabaseFile(file) {
  if (!file || file.size === 0) return;
  const head = await file.slice(0, 16).text();
  if (head === "SQLite format 3\0") return;
  throw refusal(
    "This is not an SQLite database",
    `${file.name} does not begin like an SQLite 3 file.`,
    "Choose the database file itself, not a dump, a CSV file or an archive. Decrypt an encrypted database first.",
  );
}

// Sends a file to a URL, and shows in `status` how far it is.
export async function putFile(url, file, { method, headers, signal, status }) {
  const bar = h("progress", { max: 1, value: 0, "aria-label": `Upload of ${file.name}` });
  const text = h("span", {}, `0 of ${size(file.size)}`);
  status.replaceChildren(bar, text);
  const begun = performance.now();
  const progress = (sent, total) => {
    bar.value = sent / total;
    const rate = sent / (performance.now() - begun);
    const seconds = Math.ceil((total - sent) / rate / 1000);
    text.textContent = `${size(sent)} of ${size(total)}${seconds > 2 ? `, ${duration(seconds)} left` : ""}`;
    if (sent === total) {
      bar.removeAttribute("value");
      text.textContent = "The replicas check and store the file.";
    }
  };
  return upload(url, file, { method, headers: { "Idempotency-Key": newKey(), ...headers }, progress, signal });
}

function duration(seconds) {
  return seconds < 90 ? `${seconds} s` : `${Math.round(seconds / 60)} min`;
}
