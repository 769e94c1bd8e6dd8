//! `backup` creates, lists, verifies and removes backups.

use std::cell::Cell;
use std::{collections::BTreeSet, time::Duration};

use clap::Subcommand;
use serde_json::{Value, json};
use swarmmq_admin::group::size;
use swarmmq_backup::{Error, Manifest, News, Options, Repository};
use swarmmq_client::{AdminRequest, SwarmMq};
use swarmmq_server::free_memory_bytes;

use crate::support::{
    backup_key::{self, Trust},
    consent::Consent,
    discover::{CONNECT_TIME_MAX, Target},
    output::{Outcomes, counted, note, print, print_line, table},
    parse::{self, rfc3339},
    progress::Progress,
    signals,
};

/// A following backup that stores no moment for this long says so.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// Subcommands of `backup`.
#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Back up the running cluster; copies only what the previous backup lacks
    Create {
        /// A directory, or s3://BUCKET/PREFIX; one for each cluster
        #[arg(long, value_name = "LOCATION")]
        to: String,
        /// Copy everything again, and use no file of an earlier backup
        #[arg(long)]
        full: bool,
        /// Go on until a signal, and keep the location seconds behind the cluster
        #[arg(long)]
        follow: bool,
    },
    /// Tell the cluster that `create --follow` has ended for good, or that a failed backup is not
    /// repeated, so that `status` expects it no more
    Unfollow,
    /// List the backups, and the times that they restore exactly
    Ls {
        /// A directory, or s3://BUCKET/PREFIX
        #[arg(long, value_name = "LOCATION")]
        from: String,
    },
    /// Read the backups and check every message; with root's keyring it needs no cluster
    Verify {
        /// A directory, or s3://BUCKET/PREFIX
        #[arg(long, value_name = "LOCATION")]
        from: String,
        /// Check only this backup [default: all]
        #[arg(long, value_name = "NUMBER")]
        backup: Option<u64>,
        #[command(flatten)]
        trust: Trust,
    },
    /// Remove old backups; the latest one always stays
    Prune {
        /// A directory, or s3://BUCKET/PREFIX
        #[arg(long, value_name = "LOCATION")]
        from: String,
        /// Keep the backups of this much time, e.g. 14d
        #[arg(long, value_name = "TIME", value_parser = parse::long_retention)]
        keep: Duration,
        /// Only say what would be removed
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        consent: Consent,
    },
}

/// Runs `backup`.
pub(crate) async fn run(command: &BackupCommand, target: &Target, as_json: bool) -> Outcomes<u8> {
    match command {
        BackupCommand::Create { to, full, follow: false } => {
            create(to, *full, target, as_json).await?
        }
        BackupCommand::Create { to, full, follow: true } => {
            tokio::select! {
                followed = follow(to, *full, target, as_json) => followed?,
                stopped = signals::wait() => stopped?,
            }
        }
        BackupCommand::Unfollow => {
            let client = target.connect_to_administrate(CONNECT_TIME_MAX).await?;
            client.admin(AdminRequest::BackupFollowed(None)).await?;
            match as_json {
                true => print(&json!({"following": false})),
                false => print_line("the cluster expects no backup, until one reports to it"),
            }
        }
        BackupCommand::Ls { from } => {
            list(
                &Repository::open(from, false, free_memory_bytes)?.with_tail(false).await?,
                as_json,
            )
            .await?
        }
        BackupCommand::Verify { from, backup, trust } => {
            let repository = Repository::open(from, false, free_memory_bytes)?;
            let keys = trust.keys(target, None, true).await?;
            verify(&repository.trusting(keys).with_tail(true).await?, *backup, as_json).await?
        }
        BackupCommand::Prune { from, keep, dry_run, consent } => {
            let now = parse::now();
            let repository = Repository::open(from, false, free_memory_bytes)?;
            let mut deletes = !dry_run;
            if deletes && consent.is_needed() {
                let (all, old) =
                    (repository.numbers().await?, repository.prune(now, *keep, true).await?);
                let (all, bytes) = (counted(all.len() as u64, "backup"), size(old.bytes));
                deletes = !old.backups.is_empty() || old.bytes > 0;
                if deletes {
                    let action = format!("remove {} of {all}, and {bytes}", old.backups.len());
                    consent.confirm(action).await?;
                }
            }
            let pruned = repository.prune(now, *keep, !deletes).await?;
            if as_json {
                print(
                    &json!({"removed": pruned.backups, "bytes": pruned.bytes, "dry_run": dry_run}),
                );
            } else {
                let verb = if *dry_run { "would remove" } else { "removed" };
                print_line(format!(
                    "{verb} {} and {}",
                    counted(pruned.backups.len() as u64, "backup"),
                    size(pruned.bytes)
                ));
            }
        }
    }
    Ok(0)
}

async fn open_to_write(location: &str) -> Outcomes<Repository> {
    // The storage library creates files with the mode that the mask leaves.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
    let mut repository = Repository::open(location, true, free_memory_bytes)?;
    if !repository.probe_conditional_writes().await? {
        note(
            "warning: this service lacks conditional writes: never run two `backup create` at the same time",
        );
    }
    Ok(repository)
}

/// Prints each complete backup, and when it falls behind or has caught up. With `as_json`: every
/// moment that it writes to the location.
async fn follow(location: &str, is_full: bool, target: &Target, as_json: bool) -> Outcomes<()> {
    let client = target.connect_to_administrate(CONNECT_TIME_MAX).await?;
    report_nothing_saved(&client).await;
    let repository = open_to_write(location).await?;
    let (has_moment, is_following) = (Cell::new(false), Cell::new(false));
    let (last_failure, warn) = (Cell::new(String::new()), |text| {
        is_following.set(false);
        note(format!("warning: {text}; the backup keeps trying"));
    });
    let report = |news: News<'_>| match news {
        News::Completed(backup) | News::Followed(backup) => {
            has_moment.set(true);
            last_failure.take();
            if as_json {
                return print(&to_json(backup));
            }
            if let News::Completed(_) = news {
                print_line(in_words(backup));
            }
            if !is_following.replace(true) {
                print_line(format!("following since {}", rfc3339(backup.time())));
            }
        }
        News::Unchanged => has_moment.set(true),
        News::Failed(error) if last_failure.replace(error.to_string()) != error.to_string() => {
            warn(error.to_string());
        }
        News::Failed(_) => {}
    };
    let mut following =
        std::pin::pin!(swarmmq_backup::follow(&client, repository, is_full, &report));
    loop {
        match tokio::time::timeout(SILENCE_MAX, &mut following).await {
            Ok(Err(error)) => return Err(error.into()),
            Err(_) if has_moment.take() => {}
            Err(_) => warn(format!(
                "{location} has got no complete moment for {} s",
                SILENCE_MAX.as_secs()
            )),
        }
    }
}

/// Lets `status` show that a backup is expected and has not succeeded.
async fn report_nothing_saved(client: &SwarmMq) {
    if let Err(error) = swarmmq_backup::report_nothing_saved(client).await {
        note(format!("warning: `status` may not show a failure of this backup: {error}"));
    }
}

async fn create(location: &str, is_full: bool, target: &Target, as_json: bool) -> Outcomes<()> {
    let client = target.connect_to_administrate(CONNECT_TIME_MAX).await?;
    swarmmq_backup::announce(&client).await?;
    let copied = copy(&client, location, is_full, target).await;
    // With `busy`, another command is at work, or this one only has to be repeated.
    if copied.as_ref().is_err_and(|failure| failure.code != "busy") {
        report_nothing_saved(&client).await;
    }
    let backup = copied?;
    if let Err(error) = client.admin(AdminRequest::BackupCompleted).await {
        note(format!(
            "warning: the backup is complete, but `status` and the metrics may not show it: {error}"
        ));
    }
    if backup.lacks_log() {
        note(
            "warning: the nodes no longer had all their log since the previous backup, so messages that came and went meanwhile cannot be restored\n  next: back up more often, or set backup.keep_log to twice the time between backups; the disks need free space for it",
        );
    }
    if as_json {
        print(&to_json(&backup));
        return Ok(());
    }
    print_line(in_words(&backup));
    if backup.exact_from() < backup.time() {
        print_line(format!(
            "it restores every moment since {} exactly",
            rfc3339(backup.exact_from())
        ));
    }
    Ok(())
}

/// Writes the next backup.
async fn copy(
    client: &SwarmMq,
    location: &str,
    is_full: bool,
    target: &Target,
) -> Outcomes<Manifest> {
    let key = backup_key::of_target(target).await?;
    let (bar, copied, shards) = (Progress::start(), Cell::new(0), Cell::new((0, 0)));
    let progress = |bytes| {
        copied.set(copied.get() + bytes);
        let (done, all) = shards.get();
        bar.show(done, all, || format!("{} copied, {done} of {all} shards", size(copied.get())));
    };
    let shard_progress = |done, all| {
        shards.set((done, all));
        progress(0);
    };
    let repository = open_to_write(location).await?.trusting(Some(vec![key.clone()]));
    let create = |is_full| {
        let options =
            Options { is_full, key: &key, progress: &progress, shard_progress: &shard_progress };
        swarmmq_backup::create(client, &repository, options)
    };
    // Also before a full backup: the log since the previous one could not be saved afterwards.
    let is_first = matches!(repository.numbers().await, Err(Error::Empty(_)));
    let backup = match create(false).await {
        Ok(backup) if is_full && !is_first => {
            note(format!(
                "backup {} has the log up to now; the full backup follows",
                backup.number
            ));
            create(true).await?
        }
        Err(error @ (Error::Damaged { .. } | Error::OtherKey(_))) if is_full => {
            note(format!("the previous backup is not continued: {error}"));
            create(true).await?
        }
        backup => backup?,
    };
    Ok(backup)
}

fn in_words(backup: &Manifest) -> String {
    let [number, time, _, _, bytes, added] = to_row(backup);
    let messages = counted(backup.messages, "message");
    format!("backup {number} at {time}: {messages}, {bytes}; {added} were added")
}

fn to_json(backup: &Manifest) -> Value {
    json!({
        "backup": backup.number,
        "cluster": backup.cluster,
        "time": rfc3339(backup.time()),
        "exact_from": rfc3339(backup.exact_from()),
        "messages": backup.messages,
        "bytes": backup.bytes,
        "added_bytes": backup.added_bytes,
    })
}

fn to_row(backup: &Manifest) -> [String; 6] {
    let (time, exact_from) = (rfc3339(backup.time()), rfc3339(backup.exact_from()));
    let (bytes, added) = (size(backup.bytes), size(backup.added_bytes));
    [backup.number.to_string(), time, exact_from, backup.messages.to_string(), bytes, added]
}

async fn list(repository: &Repository, as_json: bool) -> Outcomes<()> {
    let (mut backups, mut result) = (Vec::new(), Ok(()));
    for number in repository.numbers().await? {
        match repository.manifest(number).await {
            Ok(backup) => backups.push(backup),
            // The intact ones matter most then.
            Err(error @ (Error::Damaged { .. } | Error::Format(_))) => result = Err(error.into()),
            Err(error) => return Err(error.into()),
        }
    }
    if as_json {
        backups.iter().for_each(|backup| print(&to_json(backup)));
    } else {
        let rows: Vec<Vec<String>> = backups.iter().map(|backup| to_row(backup).into()).collect();
        table(&["BACKUP", "TIME", "EXACT FROM", "MESSAGES", "SIZE", "ADDED"], &rows);
    }
    result
}

async fn verify(repository: &Repository, only: Option<u64>, as_json: bool) -> Outcomes<()> {
    let numbers = repository.numbers().await?;
    let (mut verified, mut result) = (BTreeSet::new(), Ok(()));
    // `prune` removes only the oldest backups, so none may be missing after the first.
    let after_hole = |pair: &[u64]| (pair[1] - pair[0] > 1).then_some(pair[1] - 1);
    let mut all: Vec<u64> = numbers.windows(2).filter_map(after_hole).collect();
    all.extend(numbers);
    all.sort_unstable();
    for number in only.map_or(all, |number| vec![number]) {
        let checked = async {
            let manifest = repository.manifest(number).await?;
            repository.check_place(&manifest).await?;
            repository.verify(&manifest, &mut verified).await
        };
        let damage = match checked.await {
            Ok(()) => None,
            // `prune` has removed it meanwhile.
            Err(_) if only.is_none() && number < repository.numbers().await?[0] => continue,
            Err(Error::NoSuchBackup(_)) if only.is_none() => Some(Error::Damaged {
                file: format!("manifest {number}"),
                what: "is missing, although earlier and later ones exist".to_owned(),
            }),
            Err(error @ (Error::Damaged { .. } | Error::Format(_) | Error::OtherKey(_))) => {
                Some(error)
            }
            Err(error) => return Err(error.into()),
        };
        let authentic = repository.authenticates() && damage.is_none();
        let verdict = if authentic { "intact" } else { "undamaged, but not authenticated" };
        let problem = damage.as_ref().map(Error::to_string);
        match as_json {
            true => print(
                &json!({"backup": number, "intact": problem.is_none(), "authenticated": authentic, "problem": problem}),
            ),
            false => {
                print_line(format!("backup {number}: {}", problem.as_deref().unwrap_or(verdict)))
            }
        }
        result = damage.map_or(result, |error| Err(error.into()));
    }
    result
}
