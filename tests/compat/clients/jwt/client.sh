# Signs tenant tokens with PyJWT and jose, using the examples in the guide and every algorithm, and uses them with
# d3bctl, @libsql/client and the drop-in library.
# Usage: client.sh DATABASE_URL D3BCTL GUIDE
set -eu -o pipefail
export D3B_ENDPOINTS=${1%/v1/*} XDG_CONFIG_HOME=$PWD XDG_STATE_HOME=$PWD
program=$2 guide=$3
d3bctl() { "$program" --yes "$@"; }
example() { # example LANGUAGE: prints the code in that language from the guide's section
  awk -v fence="\`\`\`$1" '/^## / { here = $0 == "## Tenant tokens" } /^```$/ { code = 0 } code; here && $0 == fence { code = 1 }' "$guide"
}
fails() { # fails TEXT COMMAND...
  local expected=$1 printed
  shift
  if printed=$("$@" 2>&1); then echo "succeeded: $*" && exit 1; fi
  grep -q "$expected" <<<"$printed" || { echo "$printed" && exit 1; }
}
check() { # check TOKEN: it writes to tenant-ann and to no other database
  D3B_TOKEN=$1 d3bctl query tenant-ann 'INSERT INTO t VALUES(1)'
  D3B_TOKEN=$1 fails 'the token is writer of tenant-ann' d3bctl query shop 'SELECT 1'
}

export D3B_PASSWORD='correct horse battery'
d3bctl account create root <<<"$D3B_PASSWORD"
export D3B_ACCOUNT=root
d3bctl account create web --role writer <<<"$D3B_PASSWORD"
d3bctl create tenant-ann
d3bctl query tenant-ann 'CREATE TABLE t(x)'
D3B_TOKEN=$(d3bctl -o line token create)
export D3B_TOKEN
unset D3B_ACCOUNT D3B_PASSWORD

example python >example.py
example js >example.mjs
eval "$(example bash)"
check "$(bin/python example.py)"
token=$(node example.mjs)
check "$token"

url=$D3B_ENDPOINTS/v1/db/tenant-ann
node libsql.mjs "$url/" "$token"
node libsql.mjs "${url/http/ws}" "$token"
D3B_TOKEN=$token d3bctl link tenant-ann linked.db
D3B_TOKEN=$token d3bctl run bin/python -c '
import sqlite3
with sqlite3.connect("linked.db") as connection:
    connection.execute("INSERT INTO t VALUES(2)")'
test "$(d3bctl query tenant-ann -o csv 'SELECT count(*) FROM t WHERE x = 2' | tail -n 1 | tr -d '\r')" = 1
(unset D3B_TOKEN && d3bctl login --with-token <<<"$token" && d3bctl query tenant-ann 'SELECT 1')

d3bctl token rotate "$JWT_KEY_ID"
D3B_TOKEN=$token fails 'unknown signing key' d3bctl query tenant-ann 'SELECT 1'

id=
for key in 'EdDSA ed25519' 'ES256 EC -pkeyopt ec_paramgen_curve:P-256' 'RS256 RSA -pkeyopt rsa_keygen_bits:2048'; do
  read -r -a words <<<"$key"
  openssl genpkey -out private.pem -algorithm "${words[@]:1}"
  openssl pkey -in private.pem -pubout -out public.pem
  if [ -z "$id" ]; then
    id=$(d3bctl -o line token create --for web --signing-key --public-key public.pem)
  else
    id=$(d3bctl -o line token rotate "$id" --public-key public.pem)
  fi
  # The examples, with the changes that the guide describes for a private key.
  check "$(sed "s/HS256/${words[0]}/" example.py | JWT_KEY_ID=$id JWT_KEY=$(cat private.pem) bin/python -)"
  sed -e "s/HS256/${words[0]}/" -e 's/{ SignJWT }/{ SignJWT, importPKCS8 }/' \
    -e "s/new TextEncoder().encode(process.env.JWT_KEY)/await importPKCS8(process.env.JWT_KEY, '${words[0]}')/" \
    example.mjs >private.mjs
  check "$(JWT_KEY_ID=$id JWT_KEY=$(cat private.pem) node private.mjs)"
done

openssl genpkey -out private.pem -algorithm RSA -pkeyopt rsa_keygen_bits:1024
openssl pkey -in private.pem -pubout -out public.pem
fails '2,048 to 8,192 bits' d3bctl token create --signing-key --public-key public.pem
fails 'contains a private key' d3bctl token create --signing-key --public-key private.pem
