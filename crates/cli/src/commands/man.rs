//! `man`: writes manual pages from the declarations of the command line.

use std::{fs, path::Path};

use crate::support::output::{Failure, Outcomes, print, print_line};

/// Writes a page for `command` and each of its subcommands into `directory`.
pub(crate) fn run(command: clap::Command, directory: &Path, as_json: bool) -> Outcomes<u8> {
    let written =
        fs::create_dir_all(directory).and_then(|()| clap_mangen::generate_to(command, directory));
    written.map_err(|error| {
        Failure::local(
            format!("cannot write to {}: {error}", directory.display()),
            "choose another directory",
        )
    })?;
    let first = directory.join("swarmmq.1").display().to_string();
    match as_json {
        true => print(&serde_json::json!({"page": first})),
        false => print_line(format!("read them with `man -l {first}`")),
    }
    Ok(0)
}
