//! The examples shown in each command's `--help`. A test runs them in this order, each in a shell.

use clap::Command;

/// Command paths and their examples.
pub const EXAMPLES: &[(&str, &[&str])] = &[
    ("version", &["d3bctl version"]),
    ("status", &["d3bctl status"]),
    ("wait", &["d3bctl wait --for leader"]),
    ("completion", &["source <(d3bctl completion bash)   # in ~/.bashrc"]),
    ("create", &["d3bctl create blog"]),
    ("upload", &["d3bctl upload shop shop.sqlite3"]),
    ("link", &["d3bctl link shop shop.sqlite3"]),
    ("run", &["d3bctl run -- python manage.py runserver"]),
    ("unlink", &["d3bctl unlink shop.sqlite3"]),
    ("list", &["d3bctl list", "d3bctl list --sort cpu --limit 10"]),
    ("info", &["d3bctl info shop"]),
    (
        "settings",
        &[
            "d3bctl settings shop",
            "d3bctl settings shop --begin-concurrent true",
            "d3bctl settings shop --time-zone Europe/Berlin",
        ],
    ),
    ("quota", &["d3bctl quota shop --size 500MB", "d3bctl quota --default --size 1GiB", "d3bctl quota shop"]),
    (
        "limits",
        &[
            "d3bctl limits shop --access suspended",
            "d3bctl limits shop --access read-write",
            "d3bctl limits --default --timeout-max 5s --concurrency 16 --rate 500",
            "d3bctl limits shop",
        ],
    ),
    ("schema", &["d3bctl schema shop users"]),
    (
        "migrate",
        &[
            "d3bctl migrate shop migrations   # with 0001_users.sql, 0002_orders.sql",
            "d3bctl migrate shop migrations --status",
            "d3bctl migrate 'sh*' migrations   # every database that matches",
        ],
    ),
    (
        "query",
        &[
            "d3bctl query --text shop 'INSERT INTO users(name) VALUES(?)' -- \"$name\"",
            "n=$(d3bctl query -o csv --no-header shop 'SELECT count(*) FROM users')",
            "d3bctl query shop @changes.sql",
        ],
    ),
    ("import", &["d3bctl import --create shop ratings ratings.csv"]),
    ("dump", &["d3bctl dump shop | sqlite3 copy.sqlite3"]),
    ("shell", &["d3bctl shell shop", "d3bctl shell shop <changes.sql"]),
    (
        "watch",
        &["d3bctl watch --keep shop    # the first time, to enable change data capture", "d3bctl watch shop users"],
    ),
    (
        "sink add",
        &[
            "d3bctl sink add shop http://127.0.0.1:9/changes",
            "d3bctl sink add shop http://127.0.0.1:9/users --table users --format debezium --header 'X-Key: 7f3a'",
        ],
    ),
    ("sink list", &["d3bctl sink list"]),
    ("sink pause", &["d3bctl sink pause 17"]),
    ("sink resume", &["d3bctl sink resume 17"]),
    ("sink remove", &["d3bctl sink remove 17"]),
    (
        "media put",
        &["d3bctl media put shop cat.jpg", "d3bctl media put shop cat.jpg --sql 'INSERT INTO pics VALUES(?)' cat.jpg"],
    ),
    ("media list", &["d3bctl media list shop"]),
    ("media info", &["d3bctl media info shop cat.jpg"]),
    (
        "media get",
        &["d3bctl media get shop cat.jpg copy.jpg", "d3bctl media get shop --all 'SELECT * FROM pics' --dir pictures"],
    ),
    ("media delete", &["d3bctl media delete shop cat.jpg"]),
    ("log list", &["d3bctl log list --db shop --since 1d --grep users --args"]),
    ("log show", &["d3bctl log show 7"]),
    ("log tail", &["d3bctl log tail -f --db shop"]),
    ("log status", &["d3bctl log status"]),
    ("log verify", &["d3bctl log verify"]),
    ("log void", &["d3bctl log void 1043   # read d3b-recovery(7) first"]),
    ("statements", &["d3bctl statements", "d3bctl statements --db shop --sort rows-read --limit 5"]),
    ("top", &["d3bctl top", "d3bctl top --db shop"]),
    ("kill", &["d3bctl kill 1-5f0c2a17-912"]),
    ("requests list", &["d3bctl requests list"]),
    ("requests cancel", &["d3bctl requests cancel 1-5f0c2a17-912"]),
    ("backup", &["d3bctl backup monday.d3b", "d3bctl backup --verify monday.d3b"]),
    (
        "backup check",
        &["d3bctl backup check", "d3bctl backup check s3://backups/d3b --s3-endpoint https://minio.example"],
    ),
    ("backup list", &["d3bctl backup list s3://backups/d3b"]),
    ("backup verify", &["d3bctl backup verify s3://backups/d3b --key-file backup.key"]),
    (
        "restore",
        &[
            "d3bctl restore monday.d3b   # into an empty cluster",
            "d3bctl restore s3://backups/d3b --to-time 2026-11-24T08:14:59Z --db shop --as shop-before",
        ],
    ),
    ("cluster status", &["d3bctl cluster status"]),
    ("cluster members", &["d3bctl cluster members"]),
    ("cluster verify", &["d3bctl cluster verify"]),
    ("cluster transfer", &["d3bctl cluster transfer 2"]),
    ("cluster add", &["d3bctl cluster add 4 http://db4:8055"]),
    ("cluster replace", &["d3bctl cluster replace 3 5 http://db5:8055"]),
    ("cluster remove", &["d3bctl cluster remove 3"]),
    ("cluster rebuild", &["d3bctl -e http://db3:8055 cluster rebuild"]),
    ("debug bundle", &["d3bctl debug bundle d3b.tar.zst"]),
    ("download", &["d3bctl download shop copy-of-shop.sqlite3"]),
    ("branch", &["d3bctl branch shop shop-test", "d3bctl branch shop shop-before --at '10m ago'"]),
    ("rollback", &["d3bctl rollback shop --at 2026-11-24T08:14:59Z"]),
    ("rename", &["d3bctl rename shop-test shop-staging", "d3bctl rename shop-staging shop-demo --replace"]),
    ("lineage", &["d3bctl lineage shop"]),
    ("delete", &["d3bctl delete blog"]),
    ("account create", &["d3bctl account create ann", "d3bctl account create bob --role reader --db shop"]),
    ("login", &["d3bctl login", "d3bctl login ann --days 1   # in a script, with the password on standard input"]),
    ("whoami", &["d3bctl whoami"]),
    ("logout", &["d3bctl logout"]),
    ("account list", &["d3bctl account list"]),
    ("account rights", &["d3bctl account rights bob --role writer --db shop"]),
    ("account password", &["d3bctl account password bob"]),
    (
        "token create",
        &[
            "d3bctl token create --for bob --note 'the web shop' --days 90 -o line >shop.token",
            "d3bctl token create --for bob --shape 'shop/users(name) WHERE id = 7'",
            "d3bctl token create --for bob --db shop --role reader --days 1",
            "d3bctl token create --for bob --signing-key",
        ],
    ),
    ("token revoke", &["d3bctl token revoke --db shop"]),
    ("token list", &["d3bctl token list"]),
    ("token rotate", &["d3bctl token rotate key-5f0c2a17b9e4"]),
    ("token delete", &["d3bctl token delete 5f0c2a17b9e4"]),
    ("account delete", &["d3bctl account delete bob"]),
    ("context save", &["d3bctl context save prod -e https://db1:8055,https://db2:8055 --ca ca.crt --as ann"]),
    ("context use", &["d3bctl context use prod"]),
    ("context list", &["d3bctl context list"]),
    ("context leave", &["d3bctl context leave"]),
    ("context delete", &["d3bctl context delete prod"]),
];

/// Ends the help of `command` and its subcommands with their examples. `parent` is the path of the enclosing command.
pub(super) fn add(command: Command, parent: &str) -> Command {
    let path = format!("{parent} {}", command.get_name());
    let path = path.trim_start();
    let examples = match EXAMPLES.iter().find(|(name, _)| *name == path) {
        None => String::new(),
        Some((_, [line])) => format!("Example: {line}\n\n"),
        Some((_, lines)) => format!("Examples:\n  {}\n\n", lines.join("\n  ")),
    };
    command
        .after_help(format!("{examples}For global options, such as --endpoints and --output, see d3bctl --help."))
        .mut_subcommands(|subcommand| add(subcommand, path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_has_an_example() {
        fn check(command: &Command, path: &str) {
            for subcommand in command.get_subcommands().filter(|subcommand| subcommand.get_name() != "help") {
                let path = format!("{path} {}", subcommand.get_name());
                if !subcommand.has_subcommands() {
                    let help = subcommand.get_after_help().map(ToString::to_string).unwrap_or_default();
                    assert!(help.starts_with("Example"), "{path} has no example");
                }
                check(subcommand, &path);
            }
        }
        check(&crate::cli::command(), "d3bctl");
    }
}
