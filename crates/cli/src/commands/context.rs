//! `context`: names clusters, and chooses the one that commands use.

use std::{env, path::Path};

use clap::Subcommand;
use serde_json::json;

use crate::support::{
    contexts::{Context, Contexts},
    discover::{CLUSTER, LOCAL, Target, load_keyring},
    output::{Failure, Outcomes, note, print, print_line, table},
    parse,
};

/// Subcommands of `context`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum ContextCommand {
    /// Name a cluster: the one of --servers and --keyring, or the one that commands use now
    #[command(alias = "save")]
    Add {
        /// Name of the context, e.g. prod; one that exists is replaced
        name: String,
    },
    /// Let all later commands use this context
    #[command(alias = "select")]
    Use {
        /// Name of the context
        name: String,
    },
    /// Let later commands use no context
    Unset,
    /// List the contexts, and mark the current one
    Ls,
    /// Forget a context; its cluster and its keyring stay
    Rm {
        /// Name of the context
        name: String,
    },
}

/// Runs `context`.
pub(crate) fn run(command: &ContextCommand, target: &Target, as_json: bool) -> Outcomes<u8> {
    let mut all = Contexts::load()?;
    let done = match command {
        ContextCommand::Ls => String::new(),
        ContextCommand::Add { name } => {
            let context = context_of(target)?;
            let done = format!("context {name} is {}", context.servers);
            match all.contexts.insert(name.clone(), context) {
                Some(old) => format!("{done}; it replaces {} with {}", old.servers, old.keyring),
                None => format!("{done}; `swarmmq context use {name}` chooses it"),
            }
        }
        ContextCommand::Use { name } => {
            all.current = Some(name.clone());
            format!("commands use context {name}: {}", all.get(name)?.servers)
        }
        ContextCommand::Unset => {
            all.current = None;
            "commands use no context".to_owned()
        }
        ContextCommand::Rm { name } => {
            all.get(name)?;
            all.contexts.remove(name);
            all.current.take_if(|current| current == name);
            format!("context {name} is forgotten")
        }
    };
    if !done.is_empty() {
        all.save()?;
    }
    match command {
        _ if as_json => print(&json!({"current": all.current, "contexts": all.contexts})),
        ContextCommand::Ls => list(&all),
        _ => print_line(done),
    }
    if let Some((current, other)) = all.current.zip(precedent()) {
        note(format!("here {other} comes before context {current}; --context comes before both"));
    }
    Ok(0)
}

fn context_of(target: &Target) -> Outcomes<Context> {
    let (servers, keyring) = target.find()?;
    load_keyring(&keyring)?;
    // Not the canonical path: a link to the keyring may be changed later.
    let keyring = std::path::absolute(&keyring)
        .map_err(|error| Failure::local(format!("{keyring}: {error}"), "give an absolute path"))?;
    let servers = servers.join(",");
    parse::servers(&servers).map_err(|message| Failure::usage(message, "check --servers"))?;
    Ok(Context { servers, keyring: keyring.to_string_lossy().into_owned() })
}

fn list(all: &Contexts) {
    let row = |(name, context): (&String, &Context)| {
        let mark = if all.current.as_ref() == Some(name) { "*" } else { "" };
        vec![mark.to_owned(), name.clone(), context.servers.clone(), context.keyring.clone()]
    };
    table(
        &["CURRENT", "CONTEXT", "SERVERS", "KEYRING"],
        &all.contexts.iter().map(row).collect::<Vec<_>>(),
    );
}

/// What commands use here instead of the current context.
fn precedent() -> Option<String> {
    let names = ["SWARMMQ_SERVERS", "SWARMMQ_KEYRING", "SWARMMQ_CONTEXT"];
    let variable = names.into_iter().find(|name| env::var_os(name).is_some()).map(str::to_owned);
    variable
        .or(Path::new(LOCAL).join(CLUSTER).exists().then(|| format!("the cluster in ./{LOCAL}")))
}
