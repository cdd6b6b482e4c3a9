// Query history, kept in localStorage until the user clears it or logs out.

// A proxy may serve several clusters under one origin.
const KEY = `d3b history ${location.pathname}`;
const ENTRIES_MAX = 200;
// Longer statements are not saved.
const TEXT_MAX = 10_000;

// Storage may be disabled or full. History is best-effort, so errors are ignored.
function load() {
  try {
    return JSON.parse(localStorage.getItem(KEY)) ?? [];
  } catch {
    return [];
  }
}

function store(entries) {
  try {
    localStorage.setItem(KEY, JSON.stringify(entries.slice(0, ENTRIES_MAX)));
  } catch {
    // See load().
  }
}

export const clearHistory = () => store([]);

// Returns one account's history for one database, newest first.
export function historyOf(account, db) {
  const isOwn = (entry) => entry.account === account && entry.db === db;
  return {
    list: () => load().filter(isOwn),
    clear: () => store(load().filter((entry) => !isOwn(entry))),
    add(sql, failed) {
      if (sql.length > TEXT_MAX) return;
      const others = load().filter((entry) => !isOwn(entry) || entry.sql !== sql);
      store([{ account, db, sql, failed, time: new Date().toISOString() }, ...others]);
    },
  };
}
