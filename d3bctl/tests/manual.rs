//! Checks that the d3bctl(1) man page is up to date. The sections up to OPTIONS are generated from the clap definition,
//! and the rest comes from `man/written/d3bctl.1`.
//!
//! Regenerate it with `D3B_WRITE_MANUAL=1 cargo test --workspace --test manual`.

use std::path::Path;

use clap::{Arg, Command};

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the crate is in the workspace")
}

/// Escapes text for roff.
fn roff(text: &str) -> String {
    text.replace('\\', "\\e").replace('-', "\\-")
}

/// Returns the global options.
fn globals(command: &Command) -> Vec<Arg> {
    command.get_arguments().filter(|argument| argument.is_global_set()).cloned().collect()
}

fn generated() -> String {
    let command = d3bctl::cli::command();
    let man = clap_mangen::Man::new(command.clone()).section("1").date("").source("d3b").manual("d3b manual");
    let mut page = Vec::new();
    man.render_title(&mut page).unwrap();
    man.render_name_section(&mut page).unwrap();
    let page = String::from_utf8(page).unwrap().replace("1  d3b", "1 \"\" d3b");
    // clap_mangen repeats its apostrophe definition in every section. Keep only the first.
    let apostrophe: Vec<&str> = page.lines().take(2).collect();
    let lines = page.lines().enumerate().filter(|(n, line)| *n < 2 || !apostrophe.contains(line));
    let mut page: String = lines.map(|(_, line)| format!("{line}\n")).collect();
    page.push_str(".SH SYNOPSIS\n.B d3bctl\n.RI [ option ...]\\~ command\n.RI [ argument ...]\n.SH DESCRIPTION\n");
    let about = command.get_long_about().map(ToString::to_string).unwrap_or_default();
    for (index, paragraph) in about.split("\n\n").enumerate() {
        page.push_str(if index > 0 { ".PP\n" } else { "" });
        page.push_str(&format!("{}\n", roff(paragraph.trim_end_matches('.'))));
        page.insert(page.len() - 1, '.');
    }
    page.push_str(".SH COMMANDS\n");
    describe(&mut page, &command, "");
    page.push_str(
        ".SH OPTIONS\nThese options apply to every command. Arguments after two dashes are never treated as \
         options.\n",
    );
    for argument in globals(&command) {
        option(&mut page, &argument);
    }
    page.push_str(".TP\n.B \\-h, \\-\\-help\nPrint help for d3bctl or for a command.\n");
    page.push_str(".TP\n.B \\-V, \\-\\-version\nPrint the version of d3bctl.\n");
    page.push_str(&std::fs::read_to_string(root().join("man/written/d3bctl.1")).unwrap());
    page
}

/// Appends each subcommand with its arguments and options.
fn describe(page: &mut String, command: &Command, path: &str) {
    for subcommand in command.get_subcommands().filter(|subcommand| subcommand.get_name() != "help") {
        let path = format!("{path}{} ", subcommand.get_name());
        if subcommand.is_subcommand_required_set() {
            describe(page, subcommand, &path);
            continue;
        }
        let positionals = subcommand.get_positionals().map(|argument| {
            let name = value_name(argument);
            let repeated = argument.get_num_args().is_some_and(|range| range.max_values() > 1);
            let name = if repeated { format!("{name}...") } else { name };
            if argument.is_required_set() { name } else { format!("[{name}]") }
        });
        let positionals: Vec<String> = positionals.collect();
        let about = subcommand.get_about().map(ToString::to_string).unwrap_or_default();
        let usage = roff(&positionals.join(" "));
        page.push_str(&format!(".SS {} {usage}\n{}.\n", roff(path.trim_end()), roff(&about)));
        let own = subcommand.get_arguments().filter(|argument| !argument.is_global_set());
        for argument in own.filter(|argument| !matches!(argument.get_id().as_str(), "help" | "version")) {
            option(page, argument);
        }
        describe(page, subcommand, &path);
    }
}

fn value_name(argument: &Arg) -> String {
    argument.get_value_names().and_then(|names| names.first()).map(ToString::to_string).unwrap_or_default()
}

fn option(page: &mut String, argument: &Arg) {
    let value = if argument.get_action().takes_values() { value_name(argument) } else { String::new() };
    let name = match (argument.get_short(), argument.get_long()) {
        (Some(short), Some(long)) => format!("\\-{short}, {}", roff(&format!("--{long}"))),
        (None, Some(long)) => roff(&format!("--{long}")),
        (Some(short), None) => format!("\\-{short}"),
        (None, None) => String::new(),
    };
    let separator = if name.is_empty() || value.is_empty() { "" } else { " " };
    let help = argument.get_help().map(ToString::to_string).unwrap_or_default();
    let help = help.split_whitespace().collect::<Vec<_>>().join(" ");
    page.push_str(&format!(".TP\n.B {name}{separator}\\fI{}\\fR\n{}.\n", roff(&value), roff(&help)));
    if let Some(variable) = argument.get_env() {
        page.push_str(&format!("Environment:\n.BR {} .\n", variable.to_string_lossy()));
    }
    if let ([default], true) = (argument.get_default_values(), argument.get_action().takes_values()) {
        page.push_str(&format!("Default: {}.\n", roff(&default.to_string_lossy())));
    }
    let possible = possible_values(argument);
    let described: Vec<_> = possible.iter().filter(|value| value.get_help().is_some()).collect();
    if !described.is_empty() {
        page.push_str(".RS\n");
        for value in described {
            let help = value.get_help().map(ToString::to_string).unwrap_or_default();
            page.push_str(&format!(".TP\n.B {}\n{}.\n", roff(value.get_name()), roff(&help)));
        }
        page.push_str(".RE\n");
    } else if !possible.is_empty() {
        let names: Vec<String> = possible.iter().map(|value| roff(value.get_name())).collect();
        page.push_str(&format!("One of {}.\n", names.join(", ")));
    }
}

/// Returns an argument's possible values. Skips flags, for which clap would list true and false.
fn possible_values(argument: &Arg) -> Vec<clap::builder::PossibleValue> {
    if argument.get_action().takes_values() { argument.get_possible_values() } else { Vec::new() }
}

#[test]
fn man_page_is_up_to_date() {
    let path = root().join("man/d3bctl.1");
    if std::env::var_os("D3B_WRITE_MANUAL").is_some() {
        std::fs::write(&path, generated()).unwrap();
    }
    let page = std::fs::read_to_string(&path).unwrap_or_default();
    let command = "D3B_WRITE_MANUAL=1 cargo test --workspace --test manual";
    assert!(page == generated(), "man/d3bctl.1 is out of date; regenerate it with {command}");
}

/// Collects all commands, options, values and environment variables.
fn collect_words(command: &Command, path: &str, words: &mut Vec<String>) {
    for argument in command.get_arguments() {
        words.extend(argument.get_long().map(|long| roff(&format!("--{long}"))));
        words.extend(argument.get_short().map(|short| format!("\\-{short}")));
        words.extend(argument.get_env().map(|variable| variable.to_string_lossy().into_owned()));
        words.extend(possible_values(argument).iter().map(|value| roff(value.get_name())));
    }
    for subcommand in command.get_subcommands().filter(|subcommand| subcommand.get_name() != "help") {
        let path = format!("{path}{}", subcommand.get_name());
        if !subcommand.has_subcommands() {
            words.push(format!(".SS {}", roff(&path)));
        }
        collect_words(subcommand, &format!("{path} "), words);
    }
}

#[test]
fn every_command_flag_variable_and_code_is_in_the_page() {
    let page = generated();
    let mut wanted = Vec::new();
    collect_words(&d3bctl::cli::command(), "", &mut wanted);
    // `backup` is both a command and a command group.
    wanted.push(".SS backup [FILE]".to_owned());
    wanted.extend(d3b::Code::ALL.iter().map(|code| roff(code.name())));
    let missing: Vec<&String> = wanted.iter().filter(|word| !page.contains(*word)).collect();
    assert!(missing.is_empty(), "man/d3bctl.1 does not mention {missing:?}");
}

/// Returns the EXIT STATUS paragraphs, keyed by exit code.
fn exit_codes(page: &str) -> std::collections::BTreeMap<u8, String> {
    let section = page.split(".SH EXIT STATUS\n").nth(1).and_then(|rest| rest.split(".SH ").next()).unwrap();
    let paragraphs = section.split(".TP\n.B ").skip(1);
    paragraphs
        .map(|paragraph| {
            let (code, text) = paragraph.split_once('\n').unwrap();
            (code.parse().unwrap_or_else(|_| panic!("{code:?} is not an exit code")), text.to_owned())
        })
        .collect()
}

#[test]
fn every_error_code_is_described_with_its_exit_code() {
    let page = generated();
    let described = exit_codes(&page);
    for code in d3b::Code::ALL {
        let exit_code = code.exit_code();
        let text = described.get(&exit_code).unwrap_or_else(|| panic!("the page has no exit code {exit_code}"));
        let words: Vec<&str> = text.split([' ', '\n', ',', '.', ';']).collect();
        assert!(words.contains(&roff(code.name()).as_str()), "{code} is missing at exit code {exit_code}");
    }
    let expected = [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 130, 141];
    assert_eq!(described.into_keys().collect::<Vec<_>>(), expected);
}
