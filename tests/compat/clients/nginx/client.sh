#!/usr/bin/env bash
# d3bctl, the libsql clients and the console behind nginx, configured as in docs/getting-started/clients.md.
# Usage: client.sh URL D3BCTL <LOCATION
set -eu
server=${1%/v1/db/*} d3bctl=$2
port=$(node -e 'const s = net.createServer().listen(0, "127.0.0.1", () => { console.log(`${s.address().port}`); s.close(); })')
# The cluster has no accounts, so it would reject requests with forwarding headers.
cat >nginx.conf <<END
daemon off; master_process off; pid nginx.pid; error_log stderr; events {}
http {
  access_log off; client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp; uwsgi_temp_path temp; scgi_temp_path temp;
  server { listen 127.0.0.1:$port; $(sed "s#http://127.0.0.1:8055#$server#; /X-Forwarded-For/d")
  }
}
END
nginx -p "$PWD" -c nginx.conf &
trap 'kill $!' EXIT
proxy=http://127.0.0.1:$port/db
curl -sf --retry 30 --retry-delay 1 --retry-connrefused "$proxy/livez"

"$d3bctl" -e "$proxy/" query shop 'CREATE TABLE proxied(n)'
"$d3bctl" -e "$proxy" dump shop | grep proxied
"$d3bctl" -e "$proxy" query shop 'DROP TABLE proxied'
node --input-type=module -e '
  const stored = await fetch(process.argv[1], { method: "PUT", body: "cat" });
  if (new URL(stored.headers.get("location"), stored.url).href !== stored.url) throw new Error("a wrong Location");
' "$proxy/v1/db/shop/media/pets%2Fcat"
curl -sSf -X DELETE "$proxy/v1/db/shop/media/pets%2Fcat"
# Exit code 10 means that a replica could not be verified, which is expected because the leader is killed during this
# run.
"$(dirname "$d3bctl")/d3b-bench" -e "$proxy" --clients 2 --duration 1s --warm-up 0 || [ $? = 10 ]
node protocols.mjs "$proxy/v1/db/shop/"
if command -v chromium; then node console.mjs "$proxy/v1/db/shop" "$d3bctl"; fi
