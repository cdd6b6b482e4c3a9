// File uploads with a progress bar.

import { newKey, upload } from "./api.js";
import { dialog, h, size } from "./dom.js";

// Creates an error for a failed client-side check.
export function userError(title, detail, hint) {
  return Object.assign(new Error(detail), { title, detail, hint });
}

// Rejects a file that is not an SQLite database before uploading it.
export async function checkDatabaseFile(file) {
  if (!file || file.size === 0) return;
  const head = await file.slice(0, 16).text();
  if (head === "SQLite format 3\0") return;
  throw userError(
    "Not an SQLite database",
    `${file.name} does not have an SQLite 3 header.`,
    "Choose the database file itself, not a dump, a CSV file or an archive. Decrypt an encrypted database first.",
  );
}

// Uploads a file, showing progress in `status`.
export async function putFile(url, file, { method, headers, signal, status }) {
  const bar = h("progress", { max: 1, value: 0, "aria-label": `Uploading ${file.name}` });
  const text = h("span", {}, `0 of ${size(file.size)}`);
  status.replaceChildren(bar, text);
  const started = performance.now();
  const progress = (sent, total) => {
    bar.value = sent / total;
    const rate = sent / (performance.now() - started);
    const seconds = Math.ceil((total - sent) / rate / 1000);
    text.textContent = `${size(sent)} of ${size(total)}${seconds > 2 ? `, ${duration(seconds)} left` : ""}`;
    if (sent === total) {
      bar.removeAttribute("value");
      text.textContent = "Verifying and replicating the file…";
    }
  };
  return upload(url, file, { method, headers: { "Idempotency-Key": newKey(), ...headers }, progress, signal });
}

// Shows what the server changed or found in an uploaded database, until the user closes the dialog.
export async function showNotices(name, notices) {
  if (!notices?.length) return;
  await dialog({ title: `Notices for ${name}`, body: notices.map((notice) => h("p", {}, notice)), wide: true });
}

function duration(seconds) {
  return seconds < 90 ? `${seconds} s` : `${Math.round(seconds / 60)} min`;
}
