//! Checks that d3bd(8) is up to date. NAME through COMMANDS are generated from the clap definition, the environment
//! variables from the settings table, and the rest is handwritten.
//!
//! Regenerate the page with `D3B_WRITE_MANUAL=1 cargo test --workspace --test manual`.

use std::path::Path;

use d3bd::config::SETTINGS;

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the crate is in the workspace")
}

/// Escapes text for roff.
fn roff(text: &str) -> String {
    text.replace('\\', "\\e").replace('-', "\\-")
}

fn generated() -> String {
    let command = d3bd::cli::command();
    let man = clap_mangen::Man::new(command.clone()).section("8").date("").source("d3b").manual("d3b manual");
    let mut page = Vec::new();
    man.render_title(&mut page).unwrap();
    man.render_name_section(&mut page).unwrap();
    man.render_synopsis_section(&mut page).unwrap();
    man.render_description_section(&mut page).unwrap();
    man.render_options_section(&mut page).unwrap();
    // Keep only the first copy of the apostrophe definition that each section emits, and make the empty date explicit.
    let page = String::from_utf8(page).unwrap().replace("8  d3b", "8 \"\" d3b");
    let preamble = 2;
    let apostrophe = page.lines().take(2).collect::<Vec<_>>();
    let lines = page.lines().enumerate().filter(|(n, line)| *n < preamble || !apostrophe.contains(line));
    let mut page: String = lines.map(|(_, line)| format!("{line}\n")).collect();
    page.push_str(".SH COMMANDS\n");
    // List `cert`'s subcommands instead of `cert` itself.
    let commands = command.get_subcommands().flat_map(|outer| {
        let inner = outer.get_subcommands().map(|inner| (format!("{} {}", outer.get_name(), inner.get_name()), inner));
        let inner: Vec<_> = inner.collect();
        if inner.is_empty() { vec![(outer.get_name().to_owned(), outer)] } else { inner }
    });
    for (name, subcommand) in commands.filter(|(name, _)| name != "help") {
        let about = subcommand.get_about().map(ToString::to_string).unwrap_or_default();
        page.push_str(&format!(".TP\n.B {}\n{}.\n", roff(&name), roff(&about)));
        let own = subcommand.get_arguments().filter(|argument| {
            command.get_arguments().all(|global| global.get_id() != argument.get_id())
                || subcommand.get_name() == "demo"
        });
        for argument in own {
            let value = argument.get_value_names().filter(|_| argument.get_action().takes_values());
            let option = argument.get_long().map(|long| roff(&format!("--{long}")));
            let words = option.into_iter().chain(value.and_then(|names| names.first()).map(ToString::to_string));
            let words = words.collect::<Vec<_>>().join(" ");
            let is_list = argument.is_positional() && matches!(argument.get_action(), clap::ArgAction::Append);
            let more = if is_list { "..." } else { "" };
            let default = argument.get_default_values().first().filter(|_| argument.get_action().takes_values());
            let default = default.map(|it| format!("\nDefault: {}.", roff(&it.to_string_lossy()))).unwrap_or_default();
            let help = argument.get_help().map(ToString::to_string).unwrap_or_default();
            page.push_str(&format!(".RS\n.TP\n.B {words}{more}\n{}.{default}\n.RE\n", roff(&help)));
        }
    }
    let mut settings = String::new();
    for setting in SETTINGS {
        let default =
            if setting.default.is_empty() { String::new() } else { format!(" Default: {}.", roff(setting.default)) };
        settings.push_str(&format!(
            ".TP\n.B {}\n{}{default}\nConfiguration key:\n.BR {} .\n",
            setting.variable(),
            roff(setting.help),
            setting.key
        ));
    }
    let written = std::fs::read_to_string(root().join("man/written/d3bd.8")).unwrap();
    page.push_str(&written.replace("@SETTINGS@\n", &settings));
    page
}

#[test]
fn man_page_is_up_to_date() {
    let path = root().join("man/d3bd.8");
    if std::env::var_os("D3B_WRITE_MANUAL").is_some() {
        std::fs::write(&path, generated()).unwrap();
    }
    let page = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(page == generated(), "man/d3bd.8 is out of date: D3B_WRITE_MANUAL=1 cargo test --workspace --test manual");
}

#[test]
fn man_page_lists_every_setting() {
    let page = std::fs::read_to_string(root().join("man/d3bd.8")).unwrap();
    for setting in SETTINGS {
        for word in [roff(&format!("--{}", setting.flag)), setting.key.to_owned(), setting.variable()] {
            assert!(page.contains(&word), "man/d3bd.8 does not mention {word}");
        }
    }
}
