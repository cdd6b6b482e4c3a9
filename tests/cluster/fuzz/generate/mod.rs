//! Chooses a setup and steps from a seed.
//!
//! To add a setting, add a row to [`SETTINGS`]. To add an operation, add a variant to [`Step`], a row to [`ACTIONS`],
//! and the arm that the compiler asks for.

mod grammar;
mod malformed;
pub mod relational;

use std::collections::VecDeque;

use d3b_tests::rng::Random;
use grammar::{Generator, Schema};
use relational::{TABLES, Workload};
use strum::VariantArray as _;

use crate::exclusions::EXCLUSIONS;
use crate::model::Model;
use crate::script::{
    Cause, Expect, Fault, MACHINES, Mishap, Mode, READER, Race, Request, Rival, Route, Setup, Stall, Step, TIME_ZONES,
};
use crate::system::SCRATCH;

/// There are few names, so that they are reused. Only the last one gets unpredictable statements.
pub const DATABASES: [&str; 4] = ["tenant-1", "tenant-2", "tenant-3", "tenant-4"];

/// A short-lived database with one large table, for the cost oracle.
pub const MEASURED: &str = "measured";

/// A disk that the databases can fill.
const SMALL_DISK_MIB: u64 = 64;

/// A disk that only a fault fills.
const LARGE_DISK_MIB: u64 = 256;

/// Each machine draws its own value of each setting.
const SETTINGS: &[(&str, &[&str])] = &[
    ("database-memory", &["1MiB", "1MiB", "8MiB", "200MiB"]),
    ("write-max", &["1MiB", "1MiB", "4MiB", "64MiB"]),
    ("steps-max", &["10000000", "20000000"]),
    ("transaction-memory", &["16MiB", "128MiB"]),
    // Other writers wait this long for a transaction that stays open.
    ("lock-idle-timeout", &["300ms", "1s"]),
    ("log-retain-bytes", &["1MiB", "256MiB"]),
    ("scrub-bytes-per-second", &["0", "1MiB"]),
];

const MEDIA_IDS: &[&str] = &["a", "a/b", "../a", "%2F ?#", "\u{e4}\u{1f600}"];

type Action = fn(&mut Planner<'_>, &Target) -> Step;

/// Actions and their weights. A script drops some and favours others (swarm testing), because features that are always
/// present hide each other's faults.
const ACTIONS: &[(u64, Action)] = &[
    (200, |it, target| it.relational(target)),
    (100, |it, target| it.session(target, |sql, schema| vec![sql.definition(schema)])),
    (200, |it, target| it.session(target, |sql, schema| vec![sql.data(schema)])),
    (30, |it, target| it.session(target, |sql, _| vec![sql.unusual_call()])),
    (40, |it, target| it.session(target, Generator::computed_definition)),
    (40, |it, target| it.session(target, Generator::index_and_uses)),
    (50, |it, target| it.session(target, Generator::borrowed_names)),
    (20, |it, target| it.session(target, Generator::module_with_pending_work)),
    (20, |it, target| it.session(target, |sql, _| vec![sql.whole_table(&target.bulk)])),
    (15, |it, target| it.session(target, |sql, schema| vec![sql.pragma(), sql.data(schema)])),
    (40, |it, target| it.with_functions(target)),
    (25, |it, target| if it.options.may_link { it.linked(target) } else { it.relational(target) }),
    (25, |it, target| it.bulk_load(target)),
    (5, |it, target| if it.has_large_tables { it.create_measured() } else { it.bulk_load(target) }),
    (15, |it, target| it.read_while_locked(target)),
    (12, |it, target| it.begin(target)),
    (4, |it, target| it.interrupted_transaction(target)),
    (25, |it, _| it.commit()),
    (10, |it, target| Step::Race(it.race(target))),
    (8, |it, target| Step::Race(Race { meanwhile: vec![it.disruption()], ..it.race(target) })),
    (2, |it, target| it.stuck(target)),
    (2, |it, target| if it.options.is_light { it.poison(target) } else { it.stuck(target) }),
    (8, |it, target| it.heavy(target)),
    (5, |it, target| Step::Sql(it.request(target, Route::Query, vec!["VACUUM".to_owned()]))),
    (2, |it, target| Step::Erase(it.request(target, Route::Query, vec!["VACUUM ERASE".to_owned()]))),
    (15, |it, _| it.malformed()),
    (15, |it, _| it.catalogue_sql()),
    (3, |it, _| it.create()),
    (4, |it, target| Step::Upload { db: it.name(), like: Some(target.db()), statements: Vec::new() }),
    (5, |_, target| Step::Download { db: target.db() }),
    (20, |_, target| Step::Mark { db: target.db() }),
    (10, |it, target| Step::Branch { db: target.db(), name: it.name(), mark: None }),
    (4, |it, target| Step::Branch { db: target.db(), name: it.name(), mark: Some(it.mark()) }),
    (8, |it, target| it.rollback(target)),
    (8, |it, target| Step::Rename { db: target.db(), name: it.name() }),
    (10, |it, target| Step::ReplaceDatabase { db: target.db(), name: it.name(), by_rename: it.random.percent(50) }),
    (6, |it, _| Step::Drop { db: it.name() }),
    (10, |it, target| Step::Quota { db: Some(target.db()), size: it.quota() }),
    (8, |it, target| {
        let zone = TIME_ZONES.get(it.random.below(3) as usize).map(|(name, _)| (*name).to_owned());
        Step::TimeZone { db: target.db(), zone }
    }),
    (6, |_, target| Step::Suspend { db: target.db() }),
    (4, |it, _| Step::Quota { db: None, size: it.quota() }),
    (12, |it, target| Step::PutMedia { db: target.db(), id: it.pick(MEDIA_IDS), size: it.size(0, 18) as usize - 1 }),
    (6, |it, target| Step::DeleteMedia { db: target.db(), id: it.pick(MEDIA_IDS) }),
    (6, |it, target| Step::Subscribe { db: target.db(), table: it.pick(&TABLES), below: it.random.between(5, 20) }),
    (3, |it, _| Step::Fault { machine: it.machine(), fault: Fault::Kill }),
    (2, |it, _| Step::Fault { machine: it.machine(), fault: Fault::Pause }),
    (3, |it, _| Step::Fault { machine: it.machine(), fault: Fault::FullDisk }),
    (3, |it, _| Step::Fault { machine: it.machine(), fault: Fault::Partition }),
    (2, |it, _| Step::Fault { machine: it.machine(), fault: Fault::OneWayPartition }),
    (3, |it, _| Step::Clock { machine: it.voter(), seconds: *it.random.pick(&[-18_000, -30, 0, 30, 18_000]) }),
    (20, |_, _| Step::Heal),
    (1, |_, _| Step::CrashAll),
    (1, |it, _| Step::Wipe { machine: it.voter() }),
    (1, |_, _| Step::Join),
    (3, |_, _| Step::TransferLeadership),
    (5, |_, _| Step::Compact),
    (1, |it, _| Step::Restore { continuous: it.random.percent(50) }),
    // Checks are rare because reads force a commit. Between them, entries share a SQLite transaction.
    (10, |_, _| Step::Check),
];

pub struct Options {
    /// Maximum number of random steps, including those that an exclusion drops.
    pub steps: usize,
    /// Suits an unoptimized server and few scripts: all actions in every script, no large tables and no cost oracle.
    pub is_light: bool,
    pub may_mount: bool,
    pub may_partition: bool,
    /// Whether a linked program can run.
    pub may_link: bool,
    /// The exclusions to ignore.
    pub included: Vec<String>,
    /// The kinds of steps to leave out.
    pub skipped: Vec<String>,
}

/// The database that a step is for.
struct Target {
    name: String,
    /// Without the tables of the relational workload, whose columns the subscribers rely on.
    schema: Schema,
    /// The tables of bulk loads. They are not in `schema` either, because random joins of them would take too long.
    bulk: Schema,
    has_marks: bool,
}

impl Target {
    fn db(&self) -> String {
        self.name.clone()
    }
}

pub struct Planner<'a> {
    pub setup: Setup,
    options: &'a Options,
    random: Random,
    workload: Workload,
    sql: Generator,
    /// Each action, as often as its weight in this script.
    actions: Vec<Action>,
    has_large_tables: bool,
    /// Whether all statements are predictable.
    is_pure: bool,
    steps_left: usize,
    /// The remaining steps of an action that has several.
    queued: VecDeque<Step>,
    /// The steps that follow the random ones.
    ending: VecDeque<Step>,
}

/// Whatever state a script has reached, it must be possible to restore it, to replay it, to send it to a new replica
/// and to recover from a disaster.
fn ending(random: &mut Random) -> VecDeque<Step> {
    let mut steps = VecDeque::from([Step::Heal, Step::Check]);
    steps.extend(DATABASES.map(|db| Step::Mark { db: db.to_owned() }));
    steps.push_back(Step::Restore { continuous: random.percent(50) });
    steps.extend(DATABASES.map(|db| Step::Rollback { db: db.to_owned(), mark: 0 }));
    let mut mishaps = std::array::from_fn(|_| *random.pick(Mishap::VARIANTS));
    // One disk survives.
    mishaps[random.below(MACHINES.into()) as usize] = *random.pick(&[Mishap::None, Mishap::Down, Mishap::FullDisk]);
    steps.push_back(Step::Disaster { mishaps });
    steps
}

impl<'a> Planner<'a> {
    pub fn new(seed: u64, options: &'a Options) -> Planner<'a> {
        let mut random = Random::new(seed);
        // Rollbacks need a continuous backup, but it prevents compaction for longer than a script runs.
        let mut setup = Setup {
            continuous_backup: if options.is_light { seed % 2 == 1 } else { random.percent(60) },
            ..Setup::default()
        };
        for (flag, values) in SETTINGS {
            setup.settings.insert(flag.to_string(), std::array::from_fn(|_| random.pick(values).to_string()));
        }
        let has_large_tables = random.percent(30) && !options.is_light;
        let disk_mib = if has_large_tables { SMALL_DISK_MIB } else { LARGE_DISK_MIB };
        setup.disk_mib = (random.percent(30) && options.may_mount).then_some(disk_mib);
        setup.virtual_network = random.percent(30) && options.may_partition;
        setup.read_replica = random.percent(25);
        setup.accounts = random.percent(30);
        setup.sink = random.percent(40);
        let mut actions = Vec::new();
        for (weight, action) in ACTIONS {
            let copies = if options.is_light { weight.div_ceil(15) } else { weight * random.pick(&[0, 1, 1, 3]) };
            actions.extend((0..copies).map(|_| *action));
        }
        let ending = if options.is_light { VecDeque::new() } else { ending(&mut random) };
        Planner {
            setup,
            options,
            workload: Workload::new(random.fork()),
            sql: Generator::new(random.word()),
            is_pure: random.percent(70),
            random,
            actions,
            has_large_tables,
            steps_left: options.steps,
            queued: VecDeque::new(),
            ending,
        }
    }

    pub fn next(&mut self, model: &Model) -> Option<Step> {
        // Each round uses up a step.
        loop {
            let mut step = match self.queued.pop_front() {
                Some(step) => step,
                None if self.steps_left == 0 => self.ending.pop_front()?,
                None => self.random_step(model),
            };
            self.steps_left = self.steps_left.saturating_sub(1);
            if let Some(race) = step.race_mut() {
                race.meanwhile.retain(|step| self.allows(step));
            }
            if self.allows(&step) {
                return Some(step);
            }
        }
    }

    fn allows(&self, step: &Step) -> bool {
        let mut active = EXCLUSIONS.iter().filter(|it| !self.options.included.iter().any(|name| name == it.name));
        let is_skipped = self.options.skipped.iter().any(|kind| kind == step.kind());
        !is_skipped && !active.any(|exclusion| (exclusion.covers)(&self.setup, step))
    }

    fn random_step(&mut self, model: &Model) -> Step {
        let any = model.iter().nth(self.random.below(model.len() as u64) as usize);
        let Some((name, database)) = model.get_key_value(MEASURED).or(any) else {
            // The default quota may be what prevents the upload.
            return if self.random.percent(80) { self.create() } else { Step::Quota { db: None, size: None } };
        };
        let mut schema = Schema::read(&database.connect().connection).unwrap_or_default();
        schema.tables.retain(|table| !relational::owns(&table.name));
        let tables = schema.tables.extract_if(.., |table| table.name.starts_with(grammar::BULK)).collect();
        let bulk = Schema { tables, ..Schema::default() };
        self.sql.pure = self.is_pure || Some(&name.as_str()) != DATABASES.last();
        let action: Action = if name == MEASURED { |it, target| it.measure(target) } else { self.draw() };
        action(self, &Target { name: name.clone(), schema, bulk, has_marks: !database.marks.is_empty() })
    }

    /// A light script draws without replacement, so that it has every action although it is short.
    fn draw(&mut self) -> Action {
        let index = self.random.below(self.actions.len() as u64) as usize;
        let action = if self.options.is_light { self.actions.swap_remove(index) } else { self.actions[index] };
        if self.actions.is_empty() {
            self.steps_left = 0;
        }
        action
    }

    fn pick(&mut self, choices: &[&str]) -> String {
        self.random.pick(choices).to_string()
    }

    fn name(&mut self) -> String {
        self.pick(&DATABASES)
    }

    fn machine(&mut self) -> u32 {
        if self.setup.read_replica && self.random.percent(25) { READER } else { self.voter() }
    }

    fn voter(&mut self) -> u32 {
        self.random.between(1, MACHINES.into()) as u32
    }

    fn mark(&mut self) -> usize {
        self.random.below(12) as usize
    }

    /// A number whose binary logarithm is spread evenly over `low..high`.
    fn size(&mut self, low: u64, high: u64) -> u64 {
        let base = 1 << self.random.between(low, high - 1);
        base + self.random.below(base)
    }

    fn quota(&mut self) -> Option<u64> {
        self.random.percent(70).then(|| self.size(12, 23))
    }

    fn create(&mut self) -> Step {
        let mut statements = vec![
            format!("PRAGMA encoding = '{}'", self.pick(&["UTF-8", "UTF-8", "UTF-8", "UTF-16le", "UTF-16be"])),
            format!("PRAGMA page_size = {}", self.pick(&["512", "4096", "4096", "4096", "65536"])),
            format!("PRAGMA auto_vacuum = {}", self.pick(&["NONE", "NONE", "FULL", "INCREMENTAL"])),
            "CREATE TABLE t0(a, b)".to_owned(),
            "INSERT INTO t0 VALUES(1, NULL), (2, 'two')".to_owned(),
        ];
        statements.extend(self.workload.schema(self.has_large_tables));
        Step::Upload { db: self.name(), like: None, statements }
    }

    fn request(&mut self, target: &Target, route: Route, statements: Vec<String>) -> Request {
        let expect = if self.sql.pure { Expect::SameOrDenied } else { Expect::Unpredictable };
        Request { db: target.db(), machine: self.machine(), route, expect, statements }
    }

    fn relational(&mut self, target: &Target) -> Step {
        let (route, statements) = self.workload.request();
        Step::Sql(Request { expect: Expect::Same, ..self.request(target, route, statements) })
    }

    fn linked(&mut self, target: &Target) -> Step {
        let route = Route::Linked { hours: self.random.below(12) as u8 };
        let statements = self.workload.program();
        Step::Sql(Request { expect: Expect::Same, ..self.request(target, route, statements) })
    }

    /// Relational statements in an interactive transaction.
    fn transaction(&mut self, target: &Target) -> Request {
        let mode = *self.random.pick(&[
            Mode::Deferred,
            Mode::Immediate,
            if self.sql.pure { Mode::Deferred } else { Mode::Concurrent },
        ]);
        let expect = if mode == Mode::Concurrent { Expect::Unpredictable } else { Expect::Same };
        let route = Route::Transaction { foreign_keys: self.random.percent(60), mode };
        let mut statements = self.workload.statements(true);
        statements.insert(0, format!("SELECT * FROM {} ORDER BY id", self.pick(&TABLES)));
        Request { expect, ..self.request(target, route, statements) }
    }

    fn begin(&mut self, target: &Target) -> Step {
        let mut request = self.transaction(target);
        if self.random.percent(40) {
            request.statements.truncate(1);
        }
        Step::Begin(request)
    }

    fn commit(&mut self) -> Step {
        let statements = if self.random.percent(50) { self.workload.statements(false) } else { Vec::new() };
        Step::Commit { machine: self.machine(), statements }
    }

    /// Takes the database from an open transaction, and puts one with the same contents in its place.
    fn interrupted_transaction(&mut self, target: &Target) -> Step {
        let db = || target.db();
        let name = self.name();
        let back = Step::Rename { db: name.clone(), name: db() };
        self.queued.extend(match self.random.below(5) {
            0 => vec![Step::Rename { db: db(), name }, back],
            1 => vec![Step::Branch { db: db(), name, mark: None }, Step::Drop { db: db() }, back],
            2 => vec![Step::Mark { db: db() }, Step::Rollback { db: db(), mark: 0 }],
            3 => vec![
                Step::Branch { db: db(), name: name.clone(), mark: None },
                Step::ReplaceDatabase { db: name, name: db(), by_rename: true },
            ],
            _ => vec![Step::Upload { db: db(), like: Some(db()), statements: Vec::new() }],
        });
        let commit = self.commit();
        self.queued.push_back(commit);
        self.begin(target)
    }

    fn race(&mut self, target: &Target) -> Race {
        let count = if self.options.is_light { 12 } else { self.size(3, 6) };
        let requests = (0..count).map(|_| self.concurrent_request(target)).collect();
        let rival = match self.random.below(6) {
            0 | 1 => Some(Rival::Branch { name: self.name() }),
            2 => Some(Rival::Rename { name: self.name() }),
            3 => Some(Rival::PutMedia { id: self.pick(MEDIA_IDS), size: self.size(0, 18) as usize }),
            _ => None,
        };
        Race { db: target.db(), requests, rival, meanwhile: Vec::new() }
    }

    fn stuck(&mut self, target: &Target) -> Step {
        let cause = if self.options.is_light && self.random.percent(70) {
            Cause::SlowStatement
        } else if self.random.percent(70) {
            Cause::WriteErrors
        } else {
            Cause::SyncErrors
        };
        let spared = self.random.percent(40).then(|| self.voter());
        let machines = (1..=MACHINES).filter(|machine| Some(*machine) != spared).collect();
        // A replica that is not stalled applies the writes, so they cannot be killed.
        let mut meanwhile = Vec::from_iter(spared.is_none().then_some(Step::Kill));
        meanwhile.extend([Step::Check, Step::Compact]);
        for _ in 0..self.random.between(1, 2) {
            meanwhile.push(match self.random.below(5) {
                0 => Step::Join,
                1 => Step::Wipe { machine: self.voter() },
                2 => Step::Restore { continuous: self.random.percent(50) },
                _ => self.disruption(),
            });
        }
        Step::Stuck { stall: Stall { cause, machines }, race: Race { meanwhile, ..self.race(target) } }
    }

    fn poison(&mut self, target: &Target) -> Step {
        let rivals = [
            Step::Rename { db: target.db(), name: self.name() },
            Step::Drop { db: target.db() },
            Step::Upload { db: target.db(), like: Some(target.db()), statements: Vec::new() },
            Step::Branch { db: target.db(), name: self.name(), mark: None },
            Step::PutMedia { db: target.db(), id: self.pick(MEDIA_IDS), size: 100 },
            Step::TransferLeadership,
            Step::Compact,
        ];
        let mut meanwhile = vec![self.random.pick(&rivals).clone()];
        meanwhile.retain(|step| self.allows(step));
        Step::Poison { db: target.db(), delay_ms: self.size(0, 7), meanwhile }
    }

    fn concurrent_request(&mut self, target: &Target) -> Request {
        if self.random.percent(40) {
            return self.transaction(target);
        }
        let route = Route::Batch { deferred_foreign_keys: self.random.percent(25) };
        let mut statements = self.workload.statements(false);
        // Most longer batches violate a constraint.
        statements.truncate(2);
        Request { expect: Expect::Same, ..self.request(target, route, statements) }
    }

    fn disruption(&mut self) -> Step {
        let mut faults = vec![Fault::Kill, Fault::Kill, Fault::Pause];
        faults.extend(self.setup.disk_mib.map(|_| Fault::FullDisk));
        if self.setup.virtual_network {
            faults.extend([Fault::Partition, Fault::OneWayPartition]);
        }
        match self.random.below(10) {
            0 => Step::CrashAll,
            1 | 2 => Step::TransferLeadership,
            3 => Step::Restore { continuous: self.random.percent(50) },
            _ => Step::Fault { machine: self.machine(), fault: *self.random.pick(&faults) },
        }
    }

    fn rollback(&mut self, target: &Target) -> Step {
        let rollback = Step::Rollback { db: target.db(), mark: self.mark() };
        if target.has_marks {
            return rollback;
        }
        let write = self.relational(target);
        self.queued.extend([write, rollback]);
        Step::Mark { db: target.db() }
    }

    fn heavy(&mut self, target: &Target) -> Step {
        let statements = vec![self.workload.heavy_statement()];
        Step::Sql(self.request(target, Route::Query, statements))
    }

    /// Sends statements by any route.
    fn session(&mut self, target: &Target, generate: impl Fn(&mut Generator, &Schema) -> Vec<String>) -> Step {
        let mut statements = generate(&mut self.sql, &target.schema);
        if self.random.percent(25) {
            statements.push(self.sql.data(&target.schema));
        }
        let route = match self.random.below(5) {
            0 => Route::Query,
            1 => Route::Batch { deferred_foreign_keys: self.random.percent(20) },
            2 => Route::Script,
            3 => Route::Transaction { foreign_keys: self.random.percent(80), mode: Mode::Deferred },
            _ => return self.stream(target, Vec::new(), statements),
        };
        Step::Sql(self.request(target, route, statements))
    }

    fn stream(&mut self, target: &Target, functions: Vec<String>, mut statements: Vec<String>) -> Step {
        if self.random.percent(50) {
            let begin = if self.sql.pure { "BEGIN" } else { "BEGIN CONCURRENT" };
            statements.insert(0, self.pick(&[begin, "BEGIN IMMEDIATE", "SAVEPOINT s"]));
            statements.push(self.pick(&["COMMIT", "COMMIT", "COMMIT", "ROLLBACK"]));
        }
        Step::Sql(self.request(target, Route::Stream { functions }, statements))
    }

    fn with_functions(&mut self, target: &Target) -> Step {
        let mut functions: Vec<String> = (0..self.size(0, 7)).map(|_| self.sql.function_name()).collect();
        functions.push("own".to_owned());
        functions.sort();
        functions.dedup();
        let call = format!("\"{}\"(own(1))", self.random.pick(&functions));
        let statements = if self.random.percent(25) {
            self.sql.nested_views(&target.schema, &call)
        } else {
            vec![
                format!("INSERT INTO found VALUES({call})"),
                self.sql.any(&target.schema),
                self.sql.any(&target.schema),
            ]
        };
        self.stream(target, functions, statements)
    }

    /// Loads an amount of data around the smaller limits of [`SETTINGS`].
    fn bulk_load(&mut self, target: &Target) -> Step {
        let bytes = self.size(17, if self.options.is_light { 20 } else { 22 });
        let rows = self.size(4, if self.has_large_tables { 15 } else { 10 });
        let schema = self.pick(&["main", "temp"]);
        self.session(target, |sql, _| sql.bulk_load(&schema, rows, bytes / rows))
    }

    fn create_measured(&mut self) -> Step {
        let rows = self.size(18, 19);
        Step::Upload { db: MEASURED.to_owned(), like: None, statements: self.sql.bulk_load("main", rows, 10) }
    }

    fn measure(&mut self, target: &Target) -> Step {
        if target.bulk.tables.is_empty() || self.random.percent(10) {
            return Step::Drop { db: target.db() };
        }
        let statements = vec![self.sql.whole_table(&target.bulk); *self.random.pick(&[1, 1, 1, 5])];
        Step::Measure(self.request(target, Route::Batch { deferred_foreign_keys: false }, statements))
    }

    fn read_while_locked(&mut self, target: &Target) -> Step {
        let statements = (0..3).map(|_| self.sql.misleading_query(&target.schema)).collect();
        let request = self.request(target, Route::Stream { functions: Vec::new() }, statements);
        if self.sql.pure { Step::ReadWhileLocked(request) } else { Step::Sql(request) }
    }

    fn catalogue_sql(&mut self) -> Step {
        let bytes = malformed::on_catalogue(&mut self.random, &format!("{SCRATCH}-2"));
        Step::Malformed { machine: self.machine(), bytes, half_close: false }
    }

    fn malformed(&mut self) -> Step {
        let bytes = malformed::malformed(&mut self.random, SCRATCH).into_iter().map(char::from).collect();
        Step::Malformed { machine: self.machine(), bytes, half_close: self.random.percent(33) }
    }
}
