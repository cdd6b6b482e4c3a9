//! Privilege escalation: no token outlives or outranks its creator, and no restore raises rights.

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use d3b::Code;
use d3b::api::access::{CreatedToken, CredentialList, TokenList};
use d3b::api::{DatabaseInfo, Restore};
use d3b_tests::{Cluster, ClusterOptions, TestResponse};
use hmac::{Hmac, KeyInit as _, Mac as _};
use serde_json::{Value, json};

use crate::security::access::{AuthCluster, PASSWORD};

fn start() -> AuthCluster {
    AuthCluster::with(ClusterOptions::replicas(1))
}

#[track_caller]
pub(crate) fn mint(auth: &AuthCluster, creator: &str, request: &Value) -> CreatedToken {
    auth.send(1, creator, "POST", "/v1/tokens", request).expect(201).json()
}

fn is_valid(auth: &AuthCluster, token: &CreatedToken) -> bool {
    // A valid shape token gets 403 here.
    auth.get(&token.token, "/v1/session").status != 401
}

#[track_caller]
fn delete(auth: &AuthCluster, path: &str) -> Value {
    auth.send(1, &auth.root, "DELETE", path, &Value::Null).expect(200).json()
}

fn with_password(auth: &AuthCluster, account: &str, method: &str, path: &str, body: &Value) -> TestResponse {
    let basic = format!("Basic {}", STANDARD.encode(format!("{account}:{PASSWORD}")));
    let url = auth.cluster.replica(1).url(path);
    auth.cluster.http.send(method, &url, &[("authorization", &basic)], body.to_string().as_bytes())
}

#[test]
fn derived_tokens_expire_and_are_deleted_with_creator() {
    let auth = start();
    auth.account("web", "reader", &["shop"]);
    let expiring = mint(&auth, &auth.root, &json!({"days": 1}));
    let child = mint(&auth, &expiring.token, &json!({"account": "web"}));
    let descendants = [
        mint(&auth, &expiring.token, &json!({"shapes": [{"db": "shop", "table": "orders"}]})),
        mint(&auth, &child.token, &json!({"days": 3650})),
        mint(&auth, &child.token, &json!({"signing_key": true})),
        child,
    ];
    let list = || auth.get(&auth.root, "/v1/tokens").expect(200).json::<TokenList>().tokens;
    let expiry = |id: &str| list().into_iter().find(|token| token.id == id).map(|token| token.expires);
    assert!(expiring.expires.is_some());
    for token in &descendants {
        assert_eq!((&token.expires, expiry(&token.id)), (&expiring.expires, Some(expiring.expires.clone())));
    }
    assert_eq!(delete(&auth, &format!("/v1/tokens/{}", expiring.id))["tokens_revoked"], 5);
    assert!(descendants.iter().all(|token| !is_valid(&auth, token) && expiry(&token.id).is_none()));
}

#[test]
fn tokens_for_other_accounts_are_revoked_with_creator() {
    let auth = start();
    for (method, change) in [
        ("PATCH", json!({"role": "writer"})),
        ("PATCH", json!({"databases": ["shop"]})),
        ("PATCH", json!({"password": "another password"})),
        ("DELETE", Value::Null),
    ] {
        let ann = auth.account("ann", "admin", &[]);
        let backdoor = mint(&auth, &ann, &json!({"account": "root"}));
        auth.send(1, &auth.root, method, "/v1/accounts/ann", &change).expect(200);
        assert!(!is_valid(&auth, &backdoor), "{method} {change}");
        auth.send(1, &auth.root, "DELETE", "/v1/accounts/ann", &Value::Null);
    }
}

#[test]
fn expiring_token_cannot_grant_permanent_access() {
    let auth = start();
    auth.account("ann", "writer", &["shop"]);
    let expiring = mint(&auth, &auth.root, &json!({"days": 1})).token;
    for (method, path, body) in [
        ("POST", "/v1/accounts", json!({"account": "eve", "password": PASSWORD, "role": "reader"})),
        ("PATCH", "/v1/accounts/ann", json!({"password": "chosen by eve"})),
        ("PATCH", "/v1/accounts/ann", json!({"role": "admin"})),
        ("PATCH", "/v1/accounts/ann", json!({"databases": []})),
    ] {
        auth.send(1, &expiring, method, path, &body).expect_error(Code::Forbidden);
    }
    auth.send(1, &expiring, "PATCH", "/v1/accounts/ann", &json!({"role": "reader"})).expect(200);
}

#[test]
fn password_change_requires_old_password() {
    let auth = start();
    let ann = auth.account("ann", "reader", &["shop"]);
    let change = json!({"password": "another password"});
    auth.send(1, &ann, "PATCH", "/v1/accounts/ann", &change).expect_error(Code::Forbidden);
    auth.send(1, &auth.root, "PATCH", "/v1/accounts/root", &change).expect_error(Code::Forbidden);

    let child = mint(&auth, &ann, &json!({}));
    let keep_only_child = json!({"password": "another password", "keep_tokens": [child.id]});
    with_password(&auth, "ann", "PATCH", "/v1/accounts/ann", &keep_only_child).expect_error(Code::Precondition);
    with_password(&auth, "ann", "PATCH", "/v1/accounts/ann", &change).expect(200);
    assert!(!is_valid(&auth, &child));
}

fn ids(list: &CredentialList) -> Vec<&str> {
    let accounts = list.accounts.iter().map(|account| account.account.as_str());
    accounts.chain(list.tokens.iter().map(|token| token.id.as_str())).collect()
}

#[test]
fn restore_raises_no_privileges_and_lists_revived_credentials() {
    let old = start();
    let for_account = |name: &str, role: &str| {
        old.send(1, &old.root, "POST", "/v1/accounts", &json!({"account": name, "password": PASSWORD, "role": role}))
            .expect(201);
        with_password(&old, name, "POST", "/v1/tokens", &json!({})).expect(201).json::<CreatedToken>()
    };
    let ann = for_account("ann", "writer");
    let web = for_account("web", "reader");
    old.create(&ann.token, "notes").expect(201);
    let archive = old.get(&old.root, "/v1/backup").expect(200).body;
    drop(old);

    // In this cluster, ann is a different person and an admin.
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster
        .replica(1)
        .post("/v1/accounts", &json!({"account": "ann", "password": PASSWORD, "role": "admin"}))
        .expect(201);
    let mut new = AuthCluster { cluster, root: String::new() };
    new.root = new.login("ann");
    new.account("root", "admin", &[]);
    let restore = |token: &str, query: &str| {
        let url = new.cluster.replica(1).url(&format!("/v1/restore{query}"));
        new.cluster.http.send("POST", &url, &[("authorization", &format!("Bearer {token}"))], archive.as_slice())
    };
    restore(&mint(&new, &new.root, &json!({"days": 1})).token, "").expect_error(Code::Forbidden);

    let restored: Restore = restore(&new.root, "").expect(200).json();
    assert!(!is_valid(&new, &ann) && is_valid(&new, &web));
    assert_eq!(ids(&restored.restored_credentials), ["web", &web.id]);
    assert_eq!(ids(&restored.skipped_credentials)[..3], ["ann", "root", &ann.id]);
    restore(&new.login("root"), "?db=notes&as=copy").expect(200);
    for db in ["notes", "copy"] {
        assert_ne!(new.get(&new.root, &format!("/v1/db/{db}")).expect(200).json::<DatabaseInfo>().owner, "ann");
    }
}

#[test]
fn bucket_restore_reports_revived_token() {
    let store = tempfile::tempdir().expect("failed to create temp directory");
    let url = format!("file://{}", store.path().display());
    let mut old = AuthCluster::with(ClusterOptions::replicas(1).flag("--backup-url", &url));
    let backed_up = |old: &AuthCluster| old.get(&old.root, "/v1/cluster").json::<Value>()["backup"]["slot"].as_u64();
    d3b_tests::wait_until("the first backup exists", || backed_up(&old).is_some());
    let leaked = mint(&old, &old.root, &json!({"note": "leaked"}));
    let deleted_at = delete(&old, &format!("/v1/tokens/{}", leaked.id))["slot"].as_u64().expect("expected a slot");
    d3b_tests::wait_until("the deletion is backed up", || backed_up(&old) >= Some(deleted_at));
    old.cluster.replica_mut(1).stop();
    drop(old);

    let new = Cluster::with(ClusterOptions::replicas(1));
    let slot = (deleted_at - 1).to_string();
    let output = new.d3bctl().args(["restore", &url, "--to-slot", &slot]).output().expect("failed to run d3bctl");
    let printed = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && printed.contains("restored account root"), "{printed}");
    assert!(printed.contains(&format!("restored token {} of root", leaked.id)), "{printed}");
}

/// Signs a token as an application would.
pub(crate) fn sign(key: &CreatedToken, claims: &Value) -> String {
    let parts = [&json!({"alg": "HS256", "kid": key.id}), claims];
    let signed = parts.map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    let mac = Hmac::<sha2::Sha256>::new_from_slice(key.token.as_bytes())
        .expect("HMAC accepts any key length")
        .chain_update(&signed);
    format!("{signed}.{}", URL_SAFE_NO_PAD.encode(mac.finalize().into_bytes()))
}

#[test]
fn shape_token_cannot_read_history_before_its_creation() {
    let auth = start();
    let write = |sql: &str| auth.sql(&auth.root, "shop", sql).expect(200).json::<Value>()["slot"].as_u64();
    write("CREATE TABLE t(id INTEGER PRIMARY KEY, note)");
    auth.send(1, &auth.root, "PUT", "/v1/db/shop/changes", &Value::Null).expect(200);
    let key = mint(&auth, &auth.root, &json!({"signing_key": true}));
    let inserted = write("INSERT INTO t VALUES(1, 'card number')").expect("expected a slot");
    write("UPDATE t SET note = 'redacted'");

    let shapes = json!([{"db": "shop", "table": "t"}]);
    let stored = mint(&auth, &auth.root, &json!({"shapes": shapes})).token;
    let signed = sign(&key, &json!({"shapes": shapes}));
    let renewed = sign(&key, &json!({"shapes": shapes, "exp": u32::MAX}));
    let get =
        |token: &str, position: &str| auth.get(token, &format!("/v1/db/shop/shape?table=t&replica=full&{position}"));
    for (token, successor) in [(&stored, &stored), (&signed, &renewed)] {
        let first = get(token, "offset=-1").expect(200);
        let [offset, handle] = ["electric-offset", "electric-handle"].map(|name| first.header(name).expect(name));
        let parts: Vec<&str> = handle.split('-').collect();
        let unbounded = parts[..3].join("-");
        let lowered = format!("{unbounded}-0-{}", parts[parts.len() - 1]);
        let before_any_row =
            URL_SAFE_NO_PAD.encode(postcard::to_vec(&vec![d3b::Value::Integer(0)]).expect("failed to serialize"));
        for handle in [handle, &unbounded, &lowered] {
            for past in [
                format!("{}_0", inserted - 1),
                format!("{inserted}_0"),
                format!("{inserted}_0&live=true"),
                format!("{inserted}_{before_any_row}"),
            ] {
                let response = get(token, &format!("handle={handle}&offset={past}")).expect(409).text();
                assert!(response.contains("must-refetch"), "{response}");
            }
        }
        write("UPDATE t SET note = note || '!'");
        let changes = get(successor, &format!("handle={handle}&offset={offset}")).expect(200);
        assert!(changes.text().contains("redacted!") && changes.header("electric-handle") == Some(handle));
    }
}
