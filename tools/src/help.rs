//! The list of commands in `synod --help`, grouped by task. clap has headings only for flags.

use std::fmt::Write;

use clap::Command;

/// The width at which help is wrapped on a wide terminal.
pub(crate) const WIDTH_MAX: usize = 100;

/// Each heading with its commands. A test checks that every command is listed once.
const TASKS: [(&str, &[&str]); 7] = [
    ("Run nodes", &["local", "init", "serve", "start"]),
    ("Write and read logs", &["append", "tail", "read", "reader", "log", "trim"]),
    ("Manage a cluster", &["status", "node", "group", "member", "transfer", "balance"]),
    ("Back up and recover", &["archive", "export", "import", "repair"]),
    ("Inspect a data directory", &["meta", "wal"]),
    ("Key-value store", &["kv", "lock"]),
    ("Set up", &["certs", "generate"]),
];

/// Replaces the flat list in the help of `cli`. Completions and man pages keep theirs.
pub(crate) fn grouped(cli: Command) -> Command {
    let header = *cli.get_styles().get_header();
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    for (task, names) in TASKS {
        let summaries = names.iter().zip(0..).filter_map(|(name, order)| {
            Some(Command::new(name).about(cli.find_subcommand(name)?.get_about()?.clone()).display_order(order))
        });
        // As the help of a command of its own, the list is aligned, and wrapped to the terminal's width.
        let list = Command::new("synod").subcommands(summaries).disable_help_subcommand(true);
        let list = list.max_term_width(WIDTH_MAX).help_template("{subcommands}").render_help();
        let _ = writeln!(template, "{header}{task}:{header:#}\n{}", list.ansi());
    }
    cli.help_template(format!("{template}{header}Options:{header:#}\n{{options}}{{after-help}}"))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::Cli;

    #[test]
    fn every_command_is_listed_once_under_a_task() {
        let help = grouped(Cli::command()).render_help().to_string();
        assert!(help.contains("\n\nKey-value store:\n  kv  "), "{help}");
        let (lists, _) = help.split_once("\nOptions:\n").unwrap();
        for command in Cli::command().get_subcommands() {
            let start = format!("  {}  ", command.get_name());
            assert_eq!(lists.lines().filter(|line| line.starts_with(&start)).count(), 1, "{start} in {help}");
        }
    }
}
