//! Lists the commands in `--help` by their subject. The parser itself has only one list.

use std::fmt::Write;

use clap::{Command, builder::StyledStr};

/// Headings with their commands. Users of a queue need only the first two.
pub(crate) const SECTIONS: [(&str, &[&str]); 4] = [
    (
        "Messages",
        &["send", "recv", "request", "reply", "schedule", "message", "job", "batch", "ui", "sqs"],
    ),
    ("Queues", &["address", "group", "dlq", "export", "apply", "dump", "load"]),
    (
        "Cluster",
        &[
            "demo", "dev", "sandbox", "context", "status", "top", "events", "cluster", "init",
            "node", "access", "keys", "certs", "settings", "backup", "restore", "upgrade",
        ],
    ),
    (
        "Expert",
        &[
            "trace",
            "explain",
            "route",
            "placement",
            "override",
            "experiment",
            "clock",
            "recover",
            "bench",
            "completion",
            "man",
        ],
    ),
];

/// `root` with a help that has the [`SECTIONS`] in place of one list of commands.
pub(crate) fn with_sections(root: Command) -> Command {
    let mut template = StyledStr::new();
    write_template(&root, &mut template).expect("a string takes everything");
    root.help_template(template)
}

fn write_template(root: &Command, out: &mut StyledStr) -> std::fmt::Result {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let names = SECTIONS.iter().flat_map(|(_, names)| *names);
    let width = names.map(|name| name.len()).max().unwrap_or(0);
    out.write_str("{about-with-newline}\n{usage-heading} {usage}\n")?;
    for (heading, names) in SECTIONS {
        writeln!(out, "\n{header}{heading}:{header:#}")?;
        for name in names {
            let command = root.find_subcommand(name).expect("a test compares the two lists");
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            write!(out, "  {literal}{name:width$}{literal:#}  {about}")?;
            for alias in command.get_visible_aliases() {
                write!(out, " [alias: {alias}]")?;
            }
            writeln!(out)?;
        }
    }
    writeln!(out, "\n`swarmmq help COMMAND` shows the options of a command.")?;
    write!(out, "\n{header}Options:{header:#}\n{{options}}")
}
