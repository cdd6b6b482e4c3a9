// The SQL that was run before. The browser keeps it until the user clears it or logs out.

// A proxy may serve several clusters below one origin.
const KEY = `d3b history ${location.pathname}`;
const ENTRIES_MAX = 200;
// Longer texts are not kept.
const TEXT_MAX = 10_000;

// A browser may forbid the storage, and it may be full. The history is not worth an error.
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

// The history of one account in one database, the newest entry first.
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
