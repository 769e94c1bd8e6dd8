//! `dump` writes the messages of addresses as JSON Lines, to a file or to standard output.

use std::{
    fs::{File, Permissions},
    io,
    os::{fd::AsFd, unix::fs::PermissionsExt},
    path::{Path, PathBuf},
};

use clap::Args;
use serde_json::json;
use swarmmq_client::{Address, SwarmMq};
use swarmmq_dump::dump::{Dumped, dump, left_out, select};

use crate::support::{
    discover::{CONNECT_TIME_MAX, Target},
    output::{Failure, Outcomes, counted, note, print, print_line},
    signals,
};

/// Addresses that a refusal names with what they have beside their messages.
const NAMED_MAX: usize = 20;

/// Options of `dump`.
#[derive(Args, Debug)]
pub(crate) struct DumpArgs {
    /// Addresses, or wildcards such as 'shop.>' [default: all that the keyring sees]
    #[arg(value_name = "ADDRESS", value_parser = Address::parse_any)]
    addresses: Vec<Address>,
    /// A new file, which appears when the dump is complete [default: standard output]
    #[arg(long, short, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Dump although the addresses have records, steps, batches, follow-ups or schedules, which no
    /// dump carries
    #[arg(long)]
    messages_only: bool,
}

/// Runs `dump`.
pub(crate) async fn run(args: &DumpArgs, target: &Target, as_json: bool) -> Outcomes<u8> {
    let client = target.connect(CONNECT_TIME_MAX).await?;
    let addresses = select(&client, &args.addresses).await?;
    check_jobs(&client, &addresses, args.messages_only).await?;
    let path = args.output.as_deref().filter(|path| *path != Path::new("-"));
    let dumped = match path {
        Some(path) => to_file(&client, &addresses, path).await?,
        None => {
            let out = private_stdout().map_err(|error| unwritable("standard output", &error))?;
            dump(&client, &addresses, out).await?
        }
    };
    let Dumped { messages, delayed, dead_letters, unopened } = dumped;
    let summary = format!(
        "dumped {}, of which {delayed} delayed and {}",
        counted(messages, "message"),
        counted(dead_letters, "dead letter")
    );
    if unopened > 0 {
        let message = format!("{summary}; left out {unopened} that cannot be decrypted");
        return Err(Failure::new(4, "cannot_open", message, "use a keyring that can read them"));
    }
    match path {
        // Standard output has only messages.
        None => note(summary),
        Some(_) if as_json => {
            print(&json!({"messages": messages, "delayed": delayed, "dead_letters": dead_letters}));
        }
        Some(_) => print_line(summary),
    }
    Ok(0)
}

/// Names what the dump leaves out, and fails unless the user wants `messages_only`.
async fn check_jobs(client: &SwarmMq, addresses: &[Address], messages_only: bool) -> Outcomes<()> {
    let mut lines = left_out(client, addresses).await?;
    if lines.is_empty() {
        return Ok(());
    }
    if lines.len() > NAMED_MAX {
        let others = lines.split_off(NAMED_MAX).len();
        lines.push(format!("and such things at {others} more of the addresses"));
    }
    let list = lines.join("\n  ");
    if messages_only {
        note(format!("warning: the dump leaves out:\n  {list}"));
        return Ok(());
    }
    let message = format!("nothing was written, because a dump would leave out:\n  {list}");
    let hint = "add --messages-only to dump without them; a backup has all of it, and `swarmmq export --bodies` has the schedules";
    Err(Failure::new(1, "would_discard", message, hint))
}

async fn to_file(client: &SwarmMq, addresses: &[Address], path: &Path) -> Outcomes<Dumped> {
    let failure = |error| unwritable(&path.display().to_string(), &error);
    if path.symlink_metadata().is_ok() {
        return Err(Failure::usage(format!("{} exists", path.display()), "choose a new file"));
    }
    let directory = path.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("."));
    // Only its owner can read it, and it is removed after a failure.
    let partial =
        tempfile::NamedTempFile::with_prefix_in(".swarmmq-dump-", directory).map_err(failure)?;
    let out = partial.as_file().try_clone().map_err(failure)?;
    let dumped = tokio::select! {
        dumped = dump(client, addresses, out) => dumped?,
        _ = signals::wait() => return Err(Failure::interrupted(false, "interrupted; no file was written")),
    };
    partial.as_file().sync_all().map_err(failure)?;
    partial.persist_noclobber(path).map_err(|error| failure(error.error))?;
    File::open(directory).and_then(|directory| directory.sync_all()).map_err(failure)?;
    Ok(dumped)
}

/// Standard output. If a shell has redirected it to a file, only its owner can read that.
fn private_stdout() -> io::Result<File> {
    let out = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let metadata = out.metadata()?;
    if metadata.is_file() && metadata.permissions().mode() & 0o077 != 0 {
        out.set_permissions(Permissions::from_mode(0o600))?;
    }
    Ok(out)
}

fn unwritable(name: &str, error: &io::Error) -> Failure {
    Failure::local(
        format!("cannot write the dump to {name}: {error}"),
        "choose a file with --output",
    )
}
