//! Command-line parsing tests.

use super::*;

fn parse(line: &[&str]) -> Result<Cli, clap::Error> {
    clap::FromArgMatches::from_arg_matches(&command().try_get_matches_from([&["d3bctl"], line].concat())?)
}

#[test]
fn only_the_top_level_help_lists_global_options() {
    for flag in ["-h", "--help"] {
        let help = |words: &[&str]| parse(&[words, &[flag]].concat()).unwrap_err().to_string();
        assert!(help(&[]).contains("--token-file"));
        for words in [&["query"][..], &["cluster"], &["media", "put"]] {
            let help = help(words);
            assert!(!help.contains("--token-file") && help.contains("see d3bctl --help"), "{help}");
        }
    }
    let cli = parse(&["-q", "cluster", "-y", "status", "-o", "csv"]).unwrap();
    assert!(cli.globals.quiet && cli.globals.yes && cli.globals.output == Some(Format::Csv));
}

#[test]
fn clap_accepts_the_definition() {
    command().debug_assert();
}

#[test]
fn accepts_interleaved_options_and_negative_numbers() {
    let cli = parse(&["query", "shop", "-o", "csv", "SELECT ?, ?", "-7", "-1.5e3", "--level", "stale", "-y"]).unwrap();
    assert_eq!(cli.globals.output, Some(Format::Csv));
    assert_eq!(cli.globals.level, Some(ReadLevel::Stale));
    assert!(cli.globals.yes);
    let AnyCommand::Remote(RemoteCommand::Query(query)) = cli.command else { panic!() };
    assert_eq!(query.sql.as_deref(), Some("SELECT ?, ?"));
    assert_eq!(query.args, ["-7", "-1.5e3"]);
}

#[test]
fn double_dash_ends_options() {
    let cli = parse(&["query", "shop", "--", "-- a comment\nSELECT ?", "-x", "--yes"]).unwrap();
    assert!(!cli.globals.yes);
    let AnyCommand::Remote(RemoteCommand::Query(query)) = cli.command else { panic!() };
    assert_eq!(query.sql.as_deref(), Some("-- a comment\nSELECT ?"));
    assert_eq!(query.args, ["-x", "--yes"]);
}

#[test]
fn arguments_after_a_file_belong_to_its_statement() {
    let line =
        ["media", "put", "shop", "cat.jpg", "--id", "cat", "--sql", "INSERT INTO pics VALUES(?, ?)", "cat", "-7"];
    let AnyCommand::Remote(RemoteCommand::Media(MediaCommand::Put(put))) = parse(&line).unwrap().command else {
        panic!()
    };
    assert_eq!((put.id.as_deref(), put.args), (Some("cat"), vec!["cat".to_owned(), "-7".to_owned()]));
    assert!(parse(&["media", "put", "shop", "cat.jpg", "an argument without a statement"]).is_err());
}

#[track_caller]
fn check_usage(line: &[&str]) {
    assert_eq!(parse(line).unwrap_err().exit_code(), 2, "{line:?}");
}

#[test]
fn missing_and_conflicting_arguments_are_usage_errors() {
    check_usage(&[]);
    check_usage(&["query"]);
    check_usage(&["query", "shop"]);
    check_usage(&["query", "shop", "SELECT 1", "--batch", "f"]);
    check_usage(&["query", "shop", "SELECT ?", "1", "--args-json", "[1]"]);
    check_usage(&["media", "get", "shop"]);
    check_usage(&["media", "delete", "shop"]);
    check_usage(&["wait", "--for", "slot=x"]);
    check_usage(&["wait"]);
    check_usage(&["list", "--timeout", "0s"]);
    check_usage(&["list", "--timeout", "2h"]);
    check_usage(&["log", "list", "-n", "1001"]);
    check_usage(&["list", "-q", "-v"]);
}

#[test]
fn parses_wait_conditions() {
    assert_eq!(WaitCondition::parse("leader"), Ok(WaitCondition::Leader));
    assert_eq!(WaitCondition::parse("slot=17"), Ok(WaitCondition::Slot(17)));
    assert!(WaitCondition::parse("slot=").is_err());
}
