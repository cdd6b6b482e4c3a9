# Shared by the checks that are shell scripts.
set -Eeuo pipefail
here=$(dirname "$0")
trap 'echo "$0: line $LINENO failed" >&2' ERR
trap 'status=$?; jobs -p | xargs -r kill 2>/dev/null || true; [ $status = 0 ] || tail -n 20 server.log 2>/dev/null || true' EXIT

need() { # need PACKAGE...: installs missing Debian packages
  dpkg -s "$@" &>/dev/null || DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$@" >/dev/null
}

# For packages that would start a web server if they were installed.
unpack() { # unpack PACKAGE...: extracts Debian packages to $PROGRAM_CACHE/unpacked
  [ ! -d "$PROGRAM_CACHE/unpacked" ] || return 0
  local package
  apt-get download -qq "$@"
  for package in *.deb; do dpkg -x "$package" unpacked; done
  mv unpacked "$PROGRAM_CACHE"
}

need_python() { # need_python PIP_ARGUMENT...: puts a virtual environment with these packages first in PATH
  local venv python=${python:-python3}
  venv=$PROGRAM_CACHE/venv-$({ "$python" -VV && echo "$@"; } | sha256sum | cut -c -16)
  if [ ! -e "$venv/complete" ]; then
    "$python" -m venv --clear "$venv"
    "$venv/bin/pip" install -q --disable-pip-version-check "$@"
    touch "$venv/complete"
  fi
  PATH=$venv/bin:$PATH
}

expect() { # expect EXPECTED ACTUAL
  [ "$1" = "$2" ] || { printf 'expected:\n%s\ngot:\n%s\n' "$1" "$2" >&2; return 1; }
}

new_database() { d3bctl create app >/dev/null && d3bctl link app "$1" >/dev/null; } # new_database PATH

move_database() { d3bctl upload app "$1" >/dev/null && d3bctl link app "$1" >/dev/null; } # move_database PATH

# compare FILE FUNCTION SQL: calls FUNCTION in the directory `site`, and again after restoring that directory and moving
# FILE to the cluster. The second call has a wrapper for its commands as arguments. Both calls must print the same, and
# leave the same schema and the same result of SQL, which may also be a command of the sqlite3 shell.
compare() {
  need sqlite3
  cp -a site initial
  (cd site && "$2") >plain.txt 2>server.log
  mv site plain
  mv initial site
  move_database "site/$1"
  (cd site && "$2" d3bctl run --) >linked.txt 2>server.log
  d3bctl download app linked.db >/dev/null
  contents "plain/$1" "$3" >>plain.txt
  contents linked.db "$3" >>linked.txt
  diff plain.txt linked.txt
}

contents() { # contents FILE SQL
  # Alembic writes a table's constraints in a random order. Whether PRAGMA optimize creates statistics depends on SQLite's version.
  sqlite3 "$1" "SELECT sql FROM sqlite_schema WHERE name NOT GLOB 'sqlite_stat*'" | sed 's/, *$//' | sort
  sqlite3 "$1" "$2"
}

refused() { # refused TEXT COMMAND...: the command must fail, and print TEXT
  if "${@:2}" &>server.log; then echo "succeeded: ${*:2}" >&2 && return 1; fi
  grep -qF -- "$1" server.log
}

# Reads from the cluster without the library.
query() { d3bctl query -o csv --no-header app "$1" | tr -d '\r'; }

free_port() { python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])'; }

http() { curl -sSf --max-time 120 "$@"; }

wait_for() { # wait_for COMMAND...
  local deadline=$((SECONDS + 120))
  until "$@" &>/dev/null; do
    [ $SECONDS -lt $deadline ] || { echo "timed out: $*" >&2; return 1; }
    sleep 0.1
  done
}

# write_during_failover FUNCTION SQL: calls FUNCTION with 1, 2, 3... and kills the leader meanwhile. A call may fail, but
# SQL must return each number at most once, and every number that was acknowledged.
write_during_failover() {
  local writer
  : >acknowledged
  (
    after=0
    for number in {1..500}; do
      [ ! -e killed ] || after=$((after + 1))
      if "$1" "$number"; then echo "$number" >>acknowledged; else after=0; fi
      [ $after != 10 ] || exit 0
    done
    exit 1
  ) &
  writer=$!
  wait_for awk 'END { exit NR < 5 }' acknowledged
  kill -9 "$LEADER_PID"
  touch killed
  wait $writer
  query "$2" | sort >stored
  expect '' "$(sort acknowledged | comm -23 - stored)"
  expect '' "$(uniq -d stored)"
  echo "$(wc -l <acknowledged) of $(tail -n 1 acknowledged) writes acknowledged, none lost"
}
