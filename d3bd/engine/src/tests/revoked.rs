//! Tests of entries whose authors lost their rights after a replica admitted the request.

use d3b::access::{NewToken, PasswordHash, Proof, RightsChange, Tenant};
use d3b::{AccessChange, AccountName, Author, Identity, Rights, Role};

use super::*;

const INSERT: &[&str] = &["INSERT INTO t VALUES(1)"];

fn account(text: &str) -> AccountName {
    AccountName::new(text).unwrap()
}

fn hash(text: &str) -> PasswordHash {
    PasswordHash(format!("a hash of {text}"))
}

fn rights(role: Role) -> Rights {
    Rights { role, databases: vec![name("shop"), name("nowhere")] }
}

fn token(id: &str) -> Proof {
    Proof::Token { id: id.to_owned(), expires_ms: None }
}

fn password(text: &str) -> Proof {
    Proof::Password(hash(text).id())
}

impl Lab {
    /// Appends an operation by an account, admitted by a replica that had applied the log up to slot `known`.
    fn append_by(&mut self, name: &str, proof: Proof, known: u64, operation: Operation) {
        self.append_as(Identity::Account(account(name)), proof, known, operation);
    }

    fn append_as(&mut self, identity: Identity, proof: Proof, known: u64, operation: Operation) {
        let author = Author {
            identity,
            address: None,
            proof,
            checked_at: Slot(known),
            is_exempt: false,
            may_overdraw: false,
            is_latency_bound: false,
        };
        self.append(operation);
        let bytes = self.log.last_mut().unwrap().command.as_mut().unwrap();
        *bytes = command::encode(&Command { author: Some(author), ..command::decode(bytes).unwrap() });
    }

    /// The slot of the last entry.
    fn last(&self) -> u64 {
        self.log.len() as u64
    }
}

/// A lab with the admin `root`, and with `ann`, who may write to the database `shop` and has the token `t`.
fn guarded() -> Lab {
    let mut lab = Lab::with_database("shop");
    lab.one(sql("shop", &["CREATE TABLE t(x)"]));
    let create = |name: &str, rights| AccessChange::CreateAccount { name: account(name), password: hash(name), rights };
    lab.append(Operation::from(create("root", Rights::ADMIN)));
    let known = lab.last();
    lab.append_by("root", password("root"), known, Operation::from(create("ann", rights(Role::Writer))));
    let id = "t".to_owned();
    let secret = Digest::of(b"t");
    let note = String::new();
    let new =
        NewToken { id, account: account("ann"), secret, note, expires_ms: None, is_session: false, public_key: None };
    lab.append_by("root", password("root"), known, Operation::from(AccessChange::CreateToken(new)));
    for applied in lab.catch_up(10) {
        results(&applied);
    }
    lab
}

fn by_root(lab: &mut Lab, change: AccessChange) {
    let known = lab.last();
    lab.append_by("root", password("root"), known, Operation::from(change));
}

fn change(password: Option<&str>, role: Option<Role>) -> AccessChange {
    let rights = RightsChange { role, databases: None };
    AccessChange::ChangeAccount { name: account("ann"), password: password.map(hash), keep_tokens: Vec::new(), rights }
}

#[test]
fn revocation_applies_from_the_next_entry() {
    let delete = AccessChange::DeleteToken { id: "t".to_owned() };
    let drop = AccessChange::DeleteAccount { name: account("ann") };
    let old = password("ann");
    for (revocation, proof, expected) in [
        (delete, token("t"), Some(Code::Unauthorized)),
        (change(Some("new"), None), token("t"), Some(Code::Unauthorized)),
        (change(Some("new"), None), old.clone(), Some(Code::Unauthorized)),
        (change(None, Some(Role::Reader)), token("t"), Some(Code::Forbidden)),
        (change(None, Some(Role::Admin)), token("t"), None),
        (drop, old, Some(Code::Unauthorized)),
    ] {
        let mut lab = guarded();
        let known = lab.last();
        lab.append_by("ann", proof.clone(), known, sql("shop", INSERT));
        by_root(&mut lab, revocation);
        // The admitting replica has not applied the revocation.
        let operations = [
            sql("shop", INSERT),
            sql("nowhere", INSERT),
            upload("shop", None, InsertMode::Replace),
            DatabaseOperation::KeepChanges { keep: true }.on(name("shop")),
        ];
        for operation in operations {
            lab.append_by("ann", proof.clone(), known, operation);
        }
        let applied = lab.catch_up(100);
        results(&applied[0]);
        results(&applied[1]);
        for applied in &applied[2..] {
            let code = applied.outcome.as_ref().unwrap().as_ref().err().map(|rejection| rejection.code);
            let code = code.filter(|code| matches!(code, Code::Unauthorized | Code::Forbidden));
            assert_eq!(code, expected, "{proof:?} {applied:?}");
        }
        let mut other = lab.replica(1);
        assert_eq!(other.fingerprints(), lab.fingerprints());
    }
}

#[test]
fn deleted_token_cannot_create_tokens() {
    let mut lab = guarded();
    let known = lab.last();
    by_root(&mut lab, AccessChange::DeleteToken { id: "t".to_owned() });
    let id = "t2".to_owned();
    let secret = Digest::of(b"t2");
    let note = String::new();
    let new =
        NewToken { id, account: account("ann"), secret, note, expires_ms: None, is_session: false, public_key: None };
    lab.append_by("ann", token("t"), known, Operation::from(AccessChange::CreateToken(new)));
    check_code(lab.catch_up(10).last().unwrap(), Code::Unauthorized);
    assert_eq!(lab.engine().readers().catalogue.accounts().unwrap().tokens.values().len(), 0);
}

#[test]
fn token_expires_by_log_time() {
    let mut lab = guarded();
    let known = lab.last();
    let expires_ms = Some(lab.clock_ms + 2);
    for _ in 0..2 {
        lab.append_by("ann", Proof::Token { id: "t".to_owned(), expires_ms }, known, sql("shop", INSERT));
    }
    let applied = lab.catch_up(10);
    results(&applied[0]);
    check_code(&applied[1], Code::Unauthorized);
}

#[test]
fn denied_request_can_be_retried_with_other_credentials() {
    let mut lab = guarded();
    let known = lab.last();
    by_root(&mut lab, AccessChange::DeleteToken { id: "t".to_owned() });
    lab.append_by("ann", token("t"), known, sql("shop", INSERT));
    let rejected = lab.log.last().unwrap().command.clone().unwrap();
    lab.catch_up(10);
    let command = command::decode(&rejected).unwrap();
    let author = Author { proof: password("ann"), ..command.author.clone().unwrap() };
    lab.append_bytes(Some(command::encode(&Command { author: Some(author), ..command })));
    results(lab.catch_up(10).last().unwrap());
}

#[test]
fn password_change_revokes_tokens_except_listed_ones() {
    for (author, proof, keep_ids, revoked) in [
        ("root", password("root"), vec![], 1),
        ("ann", password("ann"), vec![], 1),
        ("ann", password("ann"), vec!["t"], 0),
    ] {
        let mut lab = guarded();
        let keep_ids = keep_ids.into_iter().map(str::to_owned).collect();
        let change = AccessChange::ChangeAccount {
            name: account("ann"),
            password: Some(hash("new")),
            keep_tokens: keep_ids,
            rights: RightsChange::default(),
        };
        let known = lab.last();
        lab.append_by(author, proof, known, Operation::from(change));
        assert_eq!(results(&lab.catch_up(1)[0])[0].rows_affected, revoked);
        assert_eq!(lab.engine().readers().catalogue.accounts().unwrap().tokens.values().len() as u64, 1 - revoked);
    }
}

#[test]
fn recreated_account_does_not_inherit_databases() {
    let mut lab = guarded();
    let known = lab.last();
    // `upload` names ann as the owner.
    lab.append_by("root", password("root"), known, create("hers"));
    by_root(&mut lab, AccessChange::DeleteAccount { name: account("ann") });
    let name = account("ann");
    let password_of = hash("ann again");
    let rights = Rights { role: Role::Writer, databases: Vec::new() };
    by_root(&mut lab, AccessChange::CreateAccount { name, password: password_of, rights });
    let known = lab.last();
    lab.append_by("ann", password("ann again"), known, delete("hers"));
    check_code(lab.catch_up(10).last().unwrap(), Code::Forbidden);
}

/// After a crash the catalogue may be ahead of other databases, with newer accounts than their entries were authorized
/// against.
#[test]
fn reapplied_entries_get_the_same_authorization_verdict() {
    let mut lab = guarded();
    lab.engine().checkpoint().unwrap();
    lab.restart();
    let earlier = TempDir::new().unwrap();
    copy_directory(&lab.databases(), earlier.path());
    let known = lab.last();
    lab.append_by("ann", token("t"), known, sql("shop", &["INSERT INTO t VALUES('before')"]));
    by_root(&mut lab, change(None, Some(Role::Reader)));
    lab.append_by("ann", token("t"), known, sql("shop", &["INSERT INTO t VALUES('refused')"]));
    by_root(&mut lab, change(None, Some(Role::Writer)));
    lab.append_by("ann", token("t"), known, sql("shop", &["INSERT INTO t VALUES('again')"]));
    by_root(&mut lab, AccessChange::DeleteToken { id: "t".to_owned() });
    lab.append_by("ann", token("t"), known, sql("shop", &["INSERT INTO t VALUES('late')"]));
    let applied = lab.catch_up(100);
    check_code(&applied[2], Code::Forbidden);
    check_code(&applied[6], Code::Unauthorized);
    let fingerprints = lab.fingerprints();
    let shop = applied[0].database.unwrap();

    check_reapplied(&mut lab, earlier.path(), shop, fingerprints);
}

/// Deleting the key also deletes the record that the name was released.
#[test]
fn reapplied_entries_of_an_earlier_tenant_stay_rejected() {
    let mut lab = guarded();
    let id = "key-a".to_owned();
    let secret = Digest::of(b"key");
    let note = String::new();
    let key = NewToken {
        id: id.clone(),
        account: account("ann"),
        secret,
        note,
        expires_ms: None,
        is_session: false,
        public_key: None,
    };
    by_root(&mut lab, AccessChange::CreateToken(key));
    let known = lab.last();
    let key_created_ms = lab.clock_ms - 1;
    for operation in [delete("shop"), create("shop"), sql("shop", &["CREATE TABLE t(x)"])] {
        lab.append_by("root", password("root"), known, operation);
    }
    let insert = |lab: &mut Lab, generation| {
        let origin = d3b::access::TokenOrigin { key_created_ms, generation };
        let tenant = Tenant { account: account("ann"), db: name("shop"), role: Role::Writer, origin };
        lab.append_as(Identity::Tenant(Box::new(tenant)), token(&id), known, sql("shop", INSERT));
    };
    // It is routed while the drop is still queued.
    insert(&mut lab, 0);
    check_code(lab.catch_up(100).last().unwrap(), Code::Unauthorized);
    lab.engine().checkpoint().unwrap();
    lab.restart();
    let earlier = TempDir::new().unwrap();
    copy_directory(&lab.databases(), earlier.path());
    let generation = lab.engine().readers().catalogue.token_generation(&name("shop")).unwrap();
    insert(&mut lab, generation + 1);
    insert(&mut lab, generation);
    by_root(&mut lab, AccessChange::DeleteToken { id: id.clone() });
    let applied = lab.catch_up(100);
    check_code(&applied[0], Code::Unauthorized);
    results(&applied[1]);
    let fingerprints = lab.fingerprints();
    check_reapplied(&mut lab, earlier.path(), applied[1].database.unwrap(), fingerprints);
}

/// Returns one database to its files in `earlier`, and checks that reapplying the log gives the same fingerprint.
fn check_reapplied(
    lab: &mut Lab,
    earlier: &Path,
    shop: DatabaseId,
    fingerprints: Vec<(DatabaseId, Slot, Fingerprint)>,
) {
    lab.engine = None;
    for end in ["", "-wal", "-shm", "-sums"] {
        let file = format!("{shop}.sqlite3{end}");
        let _ = fs::remove_file(lab.databases().join(&file));
        if earlier.join(&file).exists() {
            fs::copy(earlier.join(&file), lab.databases().join(&file)).unwrap();
        }
    }
    lab.restart();
    lab.catch_up(100);
    let of_shop = |all: Vec<(DatabaseId, Slot, Fingerprint)>| all.into_iter().find(|(id, ..)| *id == shop);
    assert_eq!(of_shop(lab.fingerprints()), of_shop(fingerprints));
}

#[test]
fn only_an_admin_of_all_databases_changes_sinks() {
    let mut lab = guarded();
    let known = lab.last();
    lab.append_by("ann", password("ann"), known, super::sinks::add("shop", "http://a"));
    lab.append_by("root", password("root"), known, super::sinks::add("shop", "http://a"));
    let applied = lab.catch_up(10);
    check_code(&applied[0], Code::Forbidden);
    results(&applied[1]);
}

#[test]
fn replay_denies_previously_denied_entries() {
    let mut lab = guarded();
    let known = lab.last();
    lab.append_by("ann", token("t"), known, sql("shop", INSERT));
    lab.append_by(
        "root",
        password("root"),
        known,
        Operation::from(AccessChange::DeleteAccount { name: account("ann") }),
    );
    lab.append_by("ann", token("t"), known, sql("shop", INSERT));
    assert!(matches!(lab.catch_up(10)[2].outcome, Some(Err(_))));
    watermarks::lose_wal_and_replay(&mut lab);
}

#[test]
fn writes_get_the_access_of_their_slot_whatever_was_known_at_admission() {
    use d3b::api::limits::{Access, LimitKind};
    use d3b::api::usage::QuotaSetting;
    let mut lab = guarded();
    let known = lab.last();
    let set = |access: Access| QuotaSetting::AtMost(access as u64);
    let steps = [
        (Some("shop"), set(Access::ReadOnly), false),
        (Some("shop"), QuotaSetting::Default, true),
        (None, set(Access::Suspended), false),
        (Some("shop"), set(Access::ReadWrite), true),
    ];
    for (db, setting, _) in steps {
        by_root(&mut lab, AccessChange::SetLimits { db: db.map(name), settings: vec![(LimitKind::Access, setting)] });
        lab.append_by("ann", token("t"), known, sql("shop", INSERT));
    }
    for (applied, (.., is_allowed)) in lab.catch_up(100).chunks(2).zip(steps) {
        let code = applied[1].outcome.clone().unwrap().err().map(|rejection| rejection.code);
        assert_eq!(code, (!is_allowed).then_some(Code::Forbidden));
    }
    assert_eq!(lab.replica(1).fingerprints(), lab.fingerprints());
}
