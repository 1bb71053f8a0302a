//! Compares the documentation with the command line.
//!
//! | code on a page | check |
//! |---|---|
//! | block `console` | the command runs against a fake agent, and the page has its output |
//! | block `sh` in README.md and docs/start/install.md | `tests/netns/tests/operator/readme.rs` runs it on real nodes |
//! | block `bash` in docs/start/tutorial.md | `tests/netns/tests/operator/tutorial.rs` runs it, and compares its output |
//! | lines with `# on nodeN` on the pages about encryption, IPv6, multicast, policies and recovery | `tests/netns/tests/operator/task_pages.rs` runs them in the README's mesh |
//! | blocks in docs/tasks/routes.md, git.md and recipes.md | the tests `routes.rs`, `configuration.rs`, `recipes.rs` and `proxy_recipe.rs` run them |
//! | other blocks, code in a sentence | illustrations. Each `weave` command and each target of `make` must exist |

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::error::{ContextValue, ErrorKind};
use clap::{Arg, Command};
use weave_settings::table::{Sharing, TABLE};

use super::*;

pub(super) fn root() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
}

/// Compares a page with its generated version. After a change, set the variable and review the difference.
fn assert_current(page: &Path, generate: impl FnOnce(&str) -> String) {
    let before = fs::read_to_string(page).unwrap();
    let after = generate(&before);
    if std::env::var_os("WEAVE_UPDATE_DOCS").is_some() {
        fs::write(page, after).unwrap();
    } else {
        assert_eq!(before, after);
    }
}

#[test]
fn documented_examples_match_the_output() {
    for (page, _) in pages().iter().filter(|(_, text)| text.contains("```console")) {
        assert_current(Path::new(page), documented);
    }
}

#[test]
fn only_pages_that_a_test_follows_have_shell_blocks() {
    for (page, text) in pages() {
        let is_followed = page.ends_with("../README.md") || page.ends_with("docs/start/install.md");
        assert!(!text.contains("```sh") || is_followed, "no test runs the blocks of {page}");
    }
}

/// Returns the manifests on a page: its first block in YAML.
pub(super) fn manifests_in(page: &str) -> String {
    let block = page.lines().skip_while(|line| *line != "```yaml").skip(1).take_while(|line| *line != "```");
    block.flat_map(|line| [line, "\n"]).collect()
}

/// Returns the page with the current output of each example (`console`).
fn documented(page: &str) -> String {
    let dir = tempfile::tempdir().unwrap();
    let manifests = dir.path().join("shop.yaml");
    fs::write(&manifests, manifests_in(page)).unwrap();
    let mut out = String::new();
    let mut lines = page.lines();
    while let Some(line) = lines.next() {
        out.extend([line, "\n"]);
        if line == "```console" {
            let example = lines.next().unwrap();
            let args = example.strip_prefix("# weave ").unwrap().split(' ');
            let args: Vec<_> = args
                .map(|word| if word == "shop.yaml" { manifests.to_str().unwrap() } else { word })
                .collect();
            assert!(!matches!(args[0], "reset" | "setup-cni"), "{example:?} would change this machine");
            let node = node();
            node.agent.change(|status| env!("CARGO_PKG_VERSION").clone_into(&mut status.version));
            let output = node.weave(&args);
            out.extend([example, "\n"]);
            out.extend(output.out.lines().chain(output.err.lines()).flat_map(|line| [line.trim_end(), "\n"]));
            out.push_str("```\n");
            assert!(lines.any(|line| line == "```"), "{example:?} does not end");
        }
    }
    out
}

#[test]
fn documentation_lists_all_options_and_variables() {
    const FIRST: &str = "## Rules of the settings\n";
    assert_current(&root().join("docs/reference/configuration.md"), |page| {
        let (head, _) = page.split_once(FIRST).unwrap();
        let command = command();
        let with_whole_help = args::built_in_command();
        let launch = with_whole_help.find_subcommand("launch").unwrap();
        let mut out = format!("{head}{FIRST}\n{}\n## Options of `weave launch`\n", rules_of_settings());
        let mut heading = None;
        for arg in visible(launch) {
            if arg.get_help_heading() != heading {
                heading = arg.get_help_heading();
                out += &format!(
                    "\n### {}\n\n| option | variable | default | meaning |\n|---|---|---|---|\n",
                    heading.unwrap()
                );
            }
            out += &format!("| {}\n", row(arg));
        }
        out += "\n## Options of other commands\n\n| command | option | variable | default | meaning |\n|---|---|---|---|---|\n";
        let mut rows: Vec<(String, Vec<String>)> = Vec::new();
        collect_rows(&command, "", &mut rows);
        for (row, commands) in rows {
            out += &format!("| {} | {row}\n", commands.join(", "));
        }
        out
    });
}

fn rules_of_settings() -> String {
    let mut out = "| setting | all nodes must agree | in a locked mesh | protecting value | kept if forgotten |\n|---|---|---|---|---|\n".to_owned();
    for setting in TABLE {
        let agreement = if setting.must_agree { "yes" } else { "" };
        let sharing = match setting.sharing {
            Sharing::Never => String::new(),
            Sharing::Restart => "`weave set`, with a restart".to_owned(),
            Sharing::Members([]) => "`weave invite`".to_owned(),
            Sharing::Members(words) => format!("`weave set`: `{}` or `NODE,…`", words.join("`, `")),
            Sharing::Policies => "`weave policy apply`".to_owned(),
        };
        let protection = setting.protection.map(|value| format!("`{value}`")).unwrap_or_default();
        let kept = if setting.is_kept { "yes" } else { "" };
        out += &format!("| `{}` | {agreement} | {sharing} | {protection} | {kept} |\n", setting.name);
    }
    out
}

#[test]
fn documentation_lists_all_commands() {
    const HEADER: &str = "| command | purpose |\n|---|---|\n";
    assert_current(&root().join("docs/reference/cli.md"), |page| {
        let (head, rest) = page.split_once(HEADER).unwrap();
        let (_, tail) = rest.split_once("\n\n").unwrap();
        format!("{head}{HEADER}{}\n{tail}", command_rows(&command(), ""))
    });
}

/// Returns a row for each visible command below `parent`, in alphabetical order.
fn command_rows(parent: &Command, prefix: &str) -> String {
    let mut commands: Vec<&Command> = parent.get_subcommands().filter(|below| !below.is_hide_set()).collect();
    commands.sort_by_key(|&below| below.get_name());
    let mut out = String::new();
    for below in commands {
        let name = format!("{prefix}{}", below.get_name());
        out += &format!("| `{name}` | {} |\n", below.get_about().unwrap());
        out += &command_rows(below, &format!("{name} "));
    }
    out
}

#[test]
fn variables_for_systemd_exist() {
    let known = args::variables();
    for file in ["deploy/weave.service", "deploy/package/weave.env"] {
        let text = fs::read_to_string(root().join(file)).unwrap();
        let settings = text.lines().filter_map(|line| line.trim_start_matches(['#', ' ']).split_once('='));
        let names: Vec<_> =
            settings.map(|(name, _)| name).filter(|name| name.starts_with("WEAVE_")).collect();
        assert!(!names.is_empty(), "{file}");
        assert!(names.iter().all(|&name| known.contains(name)), "{file}: {names:?}");
    }
}

fn visible(command: &Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().filter(|arg| !arg.is_hide_set())
}

/// Adds the options of a command and those below it, except `launch`. Commands with the same option share a row.
fn collect_rows(command: &Command, name: &str, rows: &mut Vec<(String, Vec<String>)>) {
    let shown = if name.is_empty() { "all".to_owned() } else { format!("`{name}`") };
    for row in visible(command).map(row) {
        match rows.iter_mut().find(|(other, _)| *other == row) {
            Some((_, commands)) => commands.push(shown.clone()),
            None => rows.push((row, vec![shown.clone()])),
        }
    }
    for below in command.get_subcommands().filter(|below| below.get_name() != "launch") {
        collect_rows(below, format!("{name} {}", below.get_name()).trim_start(), rows);
    }
}

/// Returns the cells for an option: its form, its variable, its default and its meaning.
fn row(arg: &Arg) -> String {
    let value =
        arg.get_value_names().map_or_else(|| arg.get_id().as_str().to_uppercase(), |names| names.join(" "));
    let form = match (arg.get_long(), arg.get_action().takes_values()) {
        (None, _) => value,
        (Some(long), false) => format!("--{long}"),
        (Some(long), true) if arg.get_num_args().is_some_and(|count| count.min_values() == 0) => {
            format!("--{long}[={value}]")
        }
        (Some(long), true) => format!("--{long} {value}"),
    };
    let variable = arg.get_env().map(|name| format!("`{}`", name.to_string_lossy())).unwrap_or_default();
    let defaults: Vec<_> = arg.get_default_values().iter().map(|value| value.to_string_lossy()).collect();
    let default = defaults.join(",");
    let is_shown = !default.is_empty() && arg.get_action().takes_values() && !arg.is_hide_default_value_set();
    let default = if is_shown { format!("`{default}`") } else { String::new() };
    let help = arg.get_long_help().or_else(|| arg.get_help()).unwrap().to_string();
    // The first paragraph is a heading without a full stop.
    let mut meaning = help.replace("\n\n", ". ").replace('\n', " ").replace('|', "\\|");
    let values = arg.get_possible_values();
    let values: Vec<_> = values
        .iter()
        .filter_map(|value| Some(format!("`{}`: {}", value.get_name(), value.get_help()?)))
        .collect();
    if !values.is_empty() {
        meaning = format!("{}. {}", meaning.trim_end_matches('.'), values.join("; "));
    }
    format!("`{form}` | {variable} | {default} | {meaning} |")
}

/// Returns the files in a folder and below it, except the decisions.
fn manual_files(folder: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    paths
        .filter(|path| !path.ends_with("adr"))
        .flat_map(|path| if path.is_dir() { manual_files(&path) } else { vec![path] })
        .collect()
}

/// Returns the pages for operators with their names. Those about the protocol have none of its commands.
fn pages() -> Vec<(String, String)> {
    let docs = manual_files(&root().join("docs")).into_iter();
    let is_for_operators = |path: &PathBuf| {
        let name = path.file_name().unwrap().to_string_lossy();
        name.ends_with(".md") && !name.starts_with("wire")
    };
    let pages =
        docs.filter(is_for_operators).chain(["README.md", "SECURITY.md"].map(|page| root().join(page)));
    pages.map(|page| (page.display().to_string(), fs::read_to_string(page).unwrap())).collect()
}

/// Returns the lines of code blocks, and all code in sentences. Leaves out drawings, and `console`, which another test runs.
fn code_on(page: &str) -> Vec<&str> {
    let mut found = Vec::new();
    let mut block = None;
    for line in page.lines().map(str::trim) {
        if let Some(kind) = line.strip_prefix("```") {
            block = if block.is_none() { Some(kind) } else { None };
        } else if let Some(kind) = block {
            found.extend((kind != "console" && !line.starts_with('|')).then_some(line));
        } else {
            found.extend(line.split('`').skip(1).step_by(2));
        }
    }
    found
}

/// Splits a line into its commands, without prompts and comments.
fn commands_in(line: &str) -> impl Iterator<Item = Vec<&str>> {
    let line = ["# weave ", "$ weave "]
        .iter()
        .find(|prompt| line.starts_with(**prompt))
        .map_or(line, |_| &line[2..]);
    let line = line.split(" #").next().unwrap_or_default();
    line.split(['|', ';', '&', '(', ')'])
        .map(|command| command.trim_end_matches('\\').split_whitespace().collect())
}

/// Returns the words behind `weave`, if a command runs it: directly, or in a container or on another node.
fn arguments_of_weave<'a>(words: &'a [&'a str]) -> Option<&'a [&'a str]> {
    let start = match words {
        ["ssh", _, rest @ ..] | ["sudo", rest @ ..] => rest,
        // Only the plugin has this command.
        ["kubectl", "weave", "uninstall", ..] => return None,
        // The plugin takes `--on` out of the arguments.
        ["kubectl", "weave", ..] => words[1..].split(|word| *word == "--on").next()?,
        _ => words.iter().position(|word| *word == "--").map_or(words, |end| &words[end + 1..]),
    };
    let (program, arguments) = start.split_first()?;
    (*program == "weave" || program.ends_with("/weave")).then_some(arguments)
}

/// Returns what is wrong with a documented command. It may be incomplete, and have placeholders such as NODE.
fn error_in(arguments: &[&str]) -> Option<String> {
    let is_placeholder = |word: &str| {
        word.contains('…')
            || word.chars().all(|letter| letter.is_ascii_uppercase() || "[]./:-_".contains(letter))
    };
    let given =
        arguments.iter().take_while(|word| !word.starts_with(['<', '>'])).filter(|word| **word != "…");
    let error = command().try_get_matches_from(["weave"].iter().chain(given)).err()?;
    let kind = error.kind();
    let is_incomplete = matches!(
        kind,
        ErrorKind::DisplayHelp
            | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
            | ErrorKind::MissingRequiredArgument
            | ErrorKind::MissingSubcommand
    );
    let value = match error.get(ContextKind::InvalidValue) {
        Some(ContextValue::String(value)) => value,
        Some(_) | None => "",
    };
    let is_value = matches!(kind, ErrorKind::ValueValidation | ErrorKind::InvalidValue);
    let is_accepted =
        is_incomplete || is_value && is_placeholder(value) || arguments.first() == Some(&"COMMAND");
    (!is_accepted).then(|| error.to_string())
}

#[test]
fn documented_commands_exist() {
    let makefile = fs::read_to_string(root().join("Makefile")).unwrap();
    let targets: BTreeSet<_> =
        makefile.lines().filter_map(|line| line.split_once(':')).map(|(name, _)| name).collect();
    let mut errors = Vec::new();
    let mut count = 0;
    for (page, text) in pages() {
        for line in code_on(&text) {
            for words in commands_in(line) {
                if let Some(arguments) = arguments_of_weave(&words) {
                    count += 1;
                    errors.extend(error_in(arguments).map(|error| format!("{page}: {line}\n{error}")));
                }
                if let ["make", target, ..] = words[..]
                    && !target.contains('=')
                    && !targets.contains(target)
                {
                    errors.push(format!("{page}: {line}\nthe Makefile has no target {target}"));
                }
            }
        }
    }
    assert!(count > 100, "only {count} commands were found");
    assert_eq!(errors, Vec::<String>::new());
}

#[test]
fn misspelt_commands_are_found() {
    let error = |line: &str| {
        let commands: Vec<_> = commands_in(line).collect();
        commands.iter().filter_map(|words| error_in(arguments_of_weave(words)?)).next()
    };
    for line in [
        "# weave statsu",
        "ssh a weave token --jsn | weave launch",
        "kubectl exec POD -c weave -- weave doctor --fxi",
    ] {
        assert!(error(line).is_some(), "{line}");
    }
    for line in [
        "weave rmpeer",
        "weave prime --timeout SECONDS",
        "weave launch --token weave-join-…",
        "systemctl start weave",
    ] {
        assert_eq!(error(line), None, "{line}");
    }
}
