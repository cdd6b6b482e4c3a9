//! Tests that costs do not grow with the number of databases, accounts or tokens. They count SQLite's work instead of
//! measuring time.

use std::cell::Cell;
use std::ffi::{c_char, c_int, c_uint, c_void};

use d3b::access::{NewToken, PasswordHash, Proof, RightsChange};
use d3b::api::usage::QuotaSetting;
use d3b::lineage::{Parent, RestoreOrigin};
use d3b::{AccessChange, AccountName, Author, Identity, Rights, Role};
use rusqlite::ffi;

use super::*;
use crate::reader::{DatabasePage, ReadServices};

/// Virtual machine steps and page fetches. `count(*)` is a single step, so only its pages show.
type Work = [u64; 2];

thread_local! {
    /// The work of the connections that this thread has opened since [`count_work`].
    static WORK: Cell<Option<Work>> = const { Cell::new(None) };
}

fn count_work() {
    unsafe extern "C" fn add(_: c_uint, _: *mut c_void, statement: *mut c_void, _: *mut c_void) -> c_int {
        let (mut hits, mut misses, mut unused) = (0, 0, 0);
        // SAFETY: SQLite passes the statement that has just finished.
        let steps = unsafe {
            let connection = ffi::sqlite3_db_handle(statement.cast());
            ffi::sqlite3_db_status(connection, ffi::SQLITE_DBSTATUS_CACHE_HIT, &raw mut hits, &raw mut unused, 1);
            ffi::sqlite3_db_status(connection, ffi::SQLITE_DBSTATUS_CACHE_MISS, &raw mut misses, &raw mut unused, 1);
            ffi::sqlite3_stmt_status(statement.cast(), ffi::SQLITE_STMTSTATUS_VM_STEP, 1)
        };
        WORK.set(WORK.get().map(|work| [work[0] + steps as u64, work[1] + (hits + misses) as u64]));
        0
    }
    unsafe extern "C" fn trace(
        connection: *mut ffi::sqlite3,
        _: *mut *mut c_char,
        _: *const ffi::sqlite3_api_routines,
    ) -> c_int {
        if WORK.get().is_none() {
            return ffi::SQLITE_OK;
        }
        // SAFETY: SQLite passes a connection that it is opening.
        unsafe {
            ffi::sqlite3_trace_v2(connection, ffi::SQLITE_TRACE_PROFILE as c_uint, Some(add), std::ptr::null_mut())
        }
    }
    WORK.set(Some([0; 2]));
    // SAFETY: the function has the signature of an extension, and does nothing on other threads.
    assert_eq!(unsafe { ffi::sqlite3_auto_extension(Some(trace)) }, ffi::SQLITE_OK);
}

fn take_work() -> Work {
    WORK.replace(Some([0; 2])).unwrap()
}

fn account(text: &str) -> AccountName {
    AccountName::new(text).unwrap()
}

fn create_account(text: &str, role: Role) -> Operation {
    let rights = Rights { role, databases: Vec::new() };
    Operation::from(AccessChange::CreateAccount { name: account(text), password: PasswordHash(text.into()), rights })
}

fn change_account(text: &str, password: Option<&str>, role: Option<Role>) -> Operation {
    Operation::from(AccessChange::ChangeAccount {
        name: account(text),
        password: password.map(|password| PasswordHash(password.to_owned())),
        keep_tokens: Vec::new(),
        rights: RightsChange { role, databases: None },
    })
}

fn create_token(id: &str, owner: &str) -> Operation {
    let secret = Digest::of(id.as_bytes());
    let note = String::new();
    let new = NewToken {
        id: id.into(),
        account: account(owner),
        secret,
        note,
        expires_ms: None,
        is_session: false,
        public_key: None,
    };
    Operation::from(AccessChange::CreateToken(new))
}

fn delete_token(id: &str) -> Operation {
    Operation::from(AccessChange::DeleteToken { id: id.to_owned() })
}

fn set_quota(db: Option<&str>) -> Operation {
    super::quotas::quota(db, QuotaSetting::AtMost(1 << 30))
}

/// Applies an operation that must succeed. Its author is the operator, or the account of a token.
fn run(lab: &mut Lab, token: Option<(&str, &str)>, operation: Operation) -> Applied {
    let (identity, proof) = token.map_or((Identity::Operator, Proof::None), |(id, owner)| {
        (Identity::Account(account(owner)), Proof::Token { id: id.to_owned(), expires_ms: None })
    });
    lab.append(operation);
    let bytes = lab.log.last_mut().unwrap().command.as_mut().unwrap();
    let author = Some(Author {
        identity,
        address: None,
        proof,
        checked_at: Slot::ZERO,
        is_exempt: false,
        may_overdraw: false,
        is_latency_bound: false,
    });
    *bytes = command::encode(&Command { author, ..command::decode(bytes).unwrap() });
    let applied = lab.catch_up(1).pop().unwrap();
    assert!(matches!(applied.outcome, Some(Ok(_))), "{applied:?}");
    applied
}

fn media(lab: &mut Lab) -> Vec<Digest> {
    let mut found = Vec::new();
    crate::MediaScan::default().advance(lab.engine(), &|| false, &mut |file| found.push(file.digest)).unwrap();
    found
}

/// A lab with `count` idle tenants, each with a database, a quota, an account and a token. Only their catalogue rows
/// exist, so the test also fails if anything opens them.
fn with_tenants(count: u32) -> Lab {
    let mut lab = Lab::in_memory(Options::default());
    run(&mut lab, None, create_account("zoe", Role::Admin));
    run(&mut lab, None, create_account("model", Role::Reader));
    lab.engine().checkpoint().unwrap();
    lab.engine = None;
    let each = format!(
        "WITH RECURSIVE numbers(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < {count}), \
         tenant(id, name) AS (SELECT printf('%064x', n), printf('tenant-%06d', n) FROM numbers)"
    );
    let catalogue = open_file(crate::database::path(&lab.databases(), DatabaseId::catalogue()));
    for insert in [
        "tables(id, owner, name, fileid) SELECT id, name, name, id FROM tenant",
        "sqlite_d3b_history(id, name, from_slot, named_slot) SELECT id, name, 1, 1 FROM tenant",
        "sqlite_d3b_former_names(until_slot, named_slot, id, name) SELECT -substr(name, 8), 0, id, id FROM tenant",
        "sqlite_d3b_watermarks(id, slot, fingerprint) SELECT id, 1, zeroblob(16) FROM tenant",
        "sqlite_d3b_lineage(id, parent, lineage) SELECT id, id, x'' FROM tenant",
        "sqlite_d3b_quotas(kind, name, slot, time_ms, value) SELECT 0, name, 1, 0, 1 FROM tenant",
        "sqlite_d3b_accounts(name, password, rights, created_ms, slot, is_admin) \
         SELECT tenant.name, id, rights, 0, 1, 0 FROM tenant, sqlite_d3b_accounts AS a WHERE a.name = 'model'",
        "sqlite_d3b_tokens(id, account, secret, note, created_ms, is_session, slot, is_key) \
         SELECT id, name, unhex(id), '', 0, 0, 1, 0 FROM tenant",
    ] {
        catalogue.execute(&format!("{each} INSERT INTO {insert}"), []).unwrap();
    }
    drop(catalogue);
    lab
}

/// The work of a start and of each kind of catalogue change, including what it causes in readers and background tasks.
fn work_among(count: u32) -> Vec<(String, Work)> {
    let mut lab = with_tenants(count);
    take_work();
    lab.restart();
    let mut all = vec![("start".to_owned(), take_work())];
    let readers = lab.engine().readers();
    readers.catalogue.accounts().unwrap();
    let (id, _) = catalogue_result(&run(&mut lab, None, create("shop")));
    let copy = lab.directory.path().join("copy");
    readers.images.copy_database(id, Slot::ZERO, &copy, &mut |_| Ok(())).unwrap().unwrap();
    let copy = lab.blob(&fs::read(copy).unwrap());
    let restore = |db: &str, origin| CatalogueChange::RestoreDatabase {
        name: name(db),
        owner: String::new(),
        file_id: file_id(db),
        blob: copy,
        media: Vec::new(),
        origin: Box::new(origin),
    };
    let parent = Parent { name: name("shop"), root: id, time_ms: 0 };
    let blob = lab.blob(&database_file("CREATE TABLE t(x)"));
    let insert = statement("INSERT OR REPLACE INTO tables(name, fileid) VALUES('raw', 'raw.db')", vec![]);
    let raw_upload = CatalogueChange::RawUpload { statement: insert, file_id: file_id("raw.db"), blob };
    let remove = statement("DELETE FROM tables WHERE name = 'raw'", vec![]);
    let changes = [
        create("blog"),
        upload("blog", Some(blob), InsertMode::Replace),
        Operation::from(restore("branch", RestoreOrigin::Branch(parent))),
        Operation::from(restore("shop", RestoreOrigin::Rollback(id))),
        rename("blog", "news"),
        rename_over("branch", "news"),
        set_quota(Some("news")),
        set_quota(None),
        delete("news"),
        Operation::from(raw_upload.clone()),
        Operation::from(raw_upload),
        Operation::from(CatalogueChange::RawDelete { statement: remove, file_id: file_id("raw.db") }),
        create_account("ann", Role::Admin),
        create_token("a", "ann"),
        create_token("b", "ann"),
        delete_token("a"),
        change_account("ann", None, Some(Role::Writer)),
        change_account("ann", Some("new"), None),
        Operation::from(AccessChange::DeleteAccount { name: account("ann") }),
    ];
    let page = DatabasePage { only: vec![name("shop")], ..DatabasePage::default() };
    for change in changes {
        let what = format!("{change:?}");
        take_work();
        run(&mut lab, None, change);
        lab.engine().checkpoint().unwrap();
        readers.catalogue.accounts().unwrap();
        let mut list = readers.metadata.databases(&page, &soon()).unwrap();
        readers.metadata.complete(&mut list.databases).unwrap();
        assert_eq!(list.databases.len(), 1);
        let mut scan = crate::MediaScan::default();
        assert!(scan.advance(lab.engine(), &|| false, &mut |file| panic!("{file:?}")).unwrap() && !scan.is_incomplete);
        all.push((what, take_work()));
    }
    all
}

#[test]
fn catalogue_changes_do_not_grow_with_tenants() {
    count_work();
    // The B-trees are about equally deep at both sizes.
    for ((what, few), (_, many)) in work_among(1_000).into_iter().zip(work_among(9_000)) {
        println!("{few:?} {many:?} {what:.60}");
        assert!(few[0] > 0 && few[1] > 0, "nothing was counted");
        assert_eq!(few[0], many[0], "steps of {what}");
        assert!(many[1] <= few[1] + few[1] / 4 + 10, "{} pages instead of {} for {what}", many[1], few[1]);
    }
}

#[test]
fn cached_accounts_follow_every_change() {
    let mut lab = Lab::in_memory(Options::default());
    let mut changes = vec![
        (None, create_account("zoe", Role::Admin), 0),
        (None, create_account("ann", Role::Admin), 0),
        (None, create_token("a", "ann"), 0),
        (Some(("a", "ann")), create_token("b", "ann"), 0),
        (Some(("b", "ann")), create_token("c", "zoe"), 0),
        (Some(("c", "zoe")), create_token("d", "ann"), 0),
        (None, change_account("ann", None, Some(Role::Writer)), 2),
        (None, delete_token("a"), 2),
        (None, create_token("a", "zoe"), 0),
    ];
    changes.extend((0..70).map(|n| (None, create_token(&format!("t{n}"), "ann"), 0)));
    // This one overruns the journal.
    changes.push((None, change_account("ann", Some("new"), None), 70));
    changes.push((None, Operation::from(AccessChange::DeleteAccount { name: account("ann") }), 0));
    for (token, change, revoked) in changes {
        assert_eq!(results(&run(&mut lab, token, change))[0].rows_affected, revoked);
        let accounts = lab.engine().readers().catalogue.accounts().unwrap();
        assert_eq!(accounts, ReadServices::new(&lab.databases(), 1).catalogue.accounts().unwrap());
        assert_eq!(accounts.orphaned_tokens().len(), 0);
    }
}

#[test]
fn media_scan_finds_files_before_and_after_checkpoints() {
    let mut lab = Lab::with_tables(Options::default(), ["shop", "blog"]);
    let blob = lab.blob(b"a picture");
    let add = MediaChange::Upload { file_id: file_id("cat"), blob, media_type: "image/png".to_owned() };
    for (operation, expected) in [
        (with_media(sql("shop", &[]), add), &[blob.digest][..]),
        (upload("shop", None, InsertMode::Replace), &[blob.digest]),
        (rename("shop", "store"), &[blob.digest]),
        (with_media(sql("store", &[]), MediaChange::Delete { file_id: file_id("cat") }), &[]),
    ] {
        run(&mut lab, None, operation);
        assert_eq!(media(&mut lab), expected);
        lab.restart();
        lab.catch_up(10);
        assert_eq!(media(&mut lab), expected);
        lab.engine().checkpoint().unwrap();
        assert_eq!(media(&mut lab), expected);
        lab.restart();
        assert_eq!(media(&mut lab), expected);
    }
}

/// Replacing a database after each part of a scan neither prolongs it nor hides a file.
#[test]
fn media_scan_reads_the_databases_that_existed_at_its_start() {
    let mut lab = Lab::in_memory(Options::default());
    let databases: Vec<String> = (0..8).map(|number| format!("db{number}")).collect();
    let mut expected = std::collections::BTreeSet::new();
    for (number, db) in databases.iter().enumerate() {
        let blob = lab.blob(db.as_bytes());
        let add = MediaChange::Upload { file_id: file_id("cat"), blob, media_type: String::new() };
        lab.one(create(db));
        lab.one(with_media(sql(db, &[]), add));
        expected.insert(blob.digest);
        if number == databases.len() / 2 {
            lab.engine().checkpoint().unwrap();
        }
    }
    let mut scan = crate::MediaScan::default();
    let mut found = Vec::new();
    let has_ended = (0..1_000).any(|_| {
        let read = found.len();
        let found = std::cell::RefCell::new(&mut found);
        let enough = || found.borrow().len() > read;
        let has_ended = scan.advance(lab.engine(), &enough, &mut |file| found.borrow_mut().push(file.digest)).unwrap();
        databases.iter().for_each(|db| _ = lab.one(upload(db, None, InsertMode::Replace)));
        lab.engine().checkpoint().unwrap();
        has_ended
    });
    found.sort();
    assert!(has_ended && !scan.is_incomplete);
    assert_eq!(found, Vec::from_iter(expected));
    let files = lab.file_names().into_iter().filter(|file| file.ends_with(".sqlite3"));
    assert_eq!(files.count(), databases.len() + 1, "the replaced databases are deleted afterwards");
}

#[test]
fn media_scan_is_complete_between_a_drop_and_a_creation() {
    let mut lab = shop();
    for operation in [sql("shop", &["INSERT INTO t DEFAULT VALUES"]), delete("shop"), create("shop")] {
        lab.append(operation);
    }
    for _ in 0..3 {
        lab.pull(1);
        let mut scan = crate::MediaScan::default();
        assert!(scan.advance(lab.engine(), &|| false, &mut |_| {}).unwrap() && !scan.is_incomplete);
    }
}

#[test]
fn missing_files_are_found_on_first_use_or_by_the_audit() {
    let mut lab = Lab::with_tables(Options::default(), ["shop", "blog"]);
    let ids = [lab.id("shop"), lab.id("blog")];
    lab.engine = None;
    let paths = ids.map(|id| crate::database::path(&lab.databases(), id));
    paths.iter().for_each(|path| fs::remove_file(path).unwrap());
    lab.restart();
    let engine = lab.engine();
    assert_eq!(engine.readers().metadata.schema(&name("shop"), &soon()).unwrap_err().code, Code::DatabaseFenced);
    engine.fence_regressed().unwrap();
    assert_eq!(engine.scheduler.corrupt().keys().collect::<Vec<_>>(), [&ids[0]]);
    assert!(!engine.audit().unwrap());
    assert_eq!(engine.scheduler.corrupt().len(), 2);
}

#[test]
fn the_audit_deletes_the_temporary_files_that_the_start_has_left() {
    let mut lab = Lab::in_memory(Options::default());
    let leftovers: Vec<_> = (0..1_000).map(|n| lab.databases().join(format!("{n}.vacuum.tmp"))).collect();
    leftovers.iter().for_each(|path| fs::write(path, b"half").unwrap());
    lab.restart();
    let left = || leftovers.iter().filter(|path| path.exists()).count();
    assert!((1..leftovers.len()).contains(&left()), "a start does one step of the work");
    assert!(!lab.engine().audit().unwrap());
    assert_eq!(left(), 0);
}
