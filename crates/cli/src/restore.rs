//! `restore` turns a backup into a new cluster, or publishes the messages of one of its addresses
//! again.

use std::{
    collections::{BTreeSet, VecDeque},
    path::{Path, PathBuf},
};

use clap::{ArgGroup, Args};
use serde_json::{Value, json};
use swarmmq_backup::{Gap, Repository, RestorePoint};
use swarmmq_client::{
    Address, AdminRequest, AdminResponse, ClusterId, Code, Error, GroupName, Message, Order,
    ProducerOptions, SwarmMq, WallTime, admin::Settings,
};
use swarmmq_protocol::{envelope, group::size, id::MessageId};
use swarmmq_seal::{ClientKeyring, OpenError, Opened, Opener};
use swarmmq_server::RestorePlan;

use crate::{
    backup::progress,
    backup_key::Trust,
    discover::{CONNECT_TIME_MAX, Target, load_keyring},
    output::{Failure, Outcomes, counted, note, print, print_line, table},
    parse::{self, rfc3339},
    signals,
};

/// Options of `restore`.
#[derive(Args, Debug)]
#[command(group(ArgGroup::new("what").required(true).multiple(true).args(["config", "address", "dry_run"])))]
#[command(group(ArgGroup::new("into").multiple(true).args(["name", "append"])))]
pub(crate) struct RestoreArgs {
    /// A directory, or s3://BUCKET/PREFIX
    #[arg(long, value_name = "LOCATION")]
    from: String,
    /// The moment to restore, e.g. 2026-01-31T12:00:00Z or -1h [default: the time of the backup]
    #[arg(long, value_name = "TIME", value_parser = parse::time, allow_hyphen_values = true)]
    at: Option<WallTime>,
    /// The backup to use [default: the latest one, or the one that has --at]
    #[arg(long, value_name = "NUMBER")]
    backup: Option<u64>,
    /// Restore everything: the node.toml of the first node of a new cluster, before its first start
    #[arg(long, conflicts_with = "address")]
    config: Option<PathBuf>,
    /// Accept a node whose admission key was replaced after the backup
    #[arg(long, requires = "config")]
    rotated_keys: bool,
    /// Restore only this address, into the running cluster
    #[arg(long, requires = "into", value_parser = Address::parse)]
    address: Option<Address>,
    /// The address that gets its messages; without --append it must not exist
    #[arg(long = "as", value_name = "ADDRESS", requires = "address", value_parser = Address::parse)]
    name: Option<Address>,
    /// Add the messages that it lacks to an address that exists: --address itself, or --as
    #[arg(long, requires = "address")]
    append: bool,
    /// Only the messages that this group had not settled [default: all stored messages]
    #[arg(long, requires = "address", value_parser = GroupName::parse)]
    group: Option<GroupName>,
    /// The moment right before the latest purge or removal of the address, up to --at
    #[arg(long, requires = "address", conflicts_with = "backup")]
    before_deletion: bool,
    /// Only say what would be restored
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    trust: Trust,
}

/// Runs `restore`.
pub(crate) async fn run(args: &RestoreArgs, target: &Target, as_json: bool) -> Outcomes<u8> {
    let repository = Repository::open(&args.from, false)?;
    let keys = args.trust.keys(target, args.config.as_deref(), args.dry_run).await?;
    let repository = repository.trusting(keys);
    let point = match args.address.as_ref().filter(|_| args.before_deletion) {
        Some(address) => {
            repository.before_deletion(address, args.at.unwrap_or(WallTime(u64::MAX))).await?
        }
        None => repository.restore_point(args.backup, args.at).await?,
    };
    warn_of_gap(&point.gap);
    let (number, time) = (point.manifest.number, rfc3339(point.time));
    let mut result = json!({
        "backup": number,
        "time": time,
        "exact": point.gap.shards == 0,
        "missing_max": point.gap.missing_max,
        "dry_run": args.dry_run,
    });
    let what = match &args.address {
        Some(address) => {
            let name = args.name.as_ref().unwrap_or(address);
            let (messages, present) =
                restore_address(&point, (address, name), args, target).await?;
            (result["address"], result["messages"]) = (name.as_str().into(), messages.into());
            result["present"] = present.into();
            let present = if args.append {
                format!(" ({present} were there or restored before)")
            } else {
                String::new()
            };
            format!("{} of {address} into {name}{present}", counted(messages, "message"))
        }
        None => restore_all(point, args, &mut result, as_json).await?,
    };
    if as_json {
        print(&result);
        return Ok(0);
    }
    let verb = if args.dry_run { "would restore" } else { "restored" };
    print_line(format!("{verb} {what}, as of {time} (backup {number})"));
    if args.config.is_some() && !args.dry_run {
        print_line(
            "next: start this node, and the others with empty data directories; then `swarmmq status --wait healthy`",
        );
    }
    Ok(0)
}

pub(crate) fn warn_of_gap(Gap { shards, missing_max }: &Gap) {
    let missing = match missing_max {
        0 => "no message is missing".to_owned(),
        _ => format!(
            "up to {missing_max} messages are missing that were settled or deleted before a backup saw them"
        ),
    };
    if *shards > 0 {
        note(format!(
            "warning: the backups lack the log of this moment in {shards} of the shards: settled messages may come again; {missing}"
        ));
    }
}

/// Returns what was restored, in words.
async fn restore_all(
    point: RestorePoint<'_>,
    args: &RestoreArgs,
    result: &mut Value,
    as_json: bool,
) -> Outcomes<String> {
    let (messages, bytes) = point.size();
    let addresses = point.addresses();
    (result["messages"], result["bytes"]) = (messages.into(), bytes.into());
    result["addresses"] =
        addresses.iter().map(|(address, count)| (address.as_str(), *count)).collect();
    let mut plan = plan(&point);
    plan.admission_key.take_if(|_| args.rotated_keys);
    match &args.config {
        Some(config) if args.dry_run => plan.check(config)?,
        Some(config) => {
            let cluster = into_node(point, plan, config).await?;
            result["cluster"] = cluster.to_string().into();
            return Ok(format!(
                "{} ({}) into the new cluster {cluster}",
                counted(messages, "message"),
                size(bytes)
            ));
        }
        None => {}
    }
    point.check_messages().await?;
    if !as_json {
        let rows: Vec<_> =
            addresses.iter().map(|(of, count)| vec![of.to_string(), count.to_string()]).collect();
        table(&["ADDRESS", "MESSAGES"], &rows);
    }
    Ok(format!("{} ({})", counted(messages, "message"), size(bytes)))
}

pub(crate) fn plan(point: &RestorePoint<'_>) -> RestorePlan {
    let ((messages, bytes), backup) = (point.size(), &point.manifest);
    let admission_key = Some(backup.admission_key);
    RestorePlan {
        origin: backup.cluster_id(),
        shard_count: backup.shard_count(),
        open_join: false,
        admission_key,
        messages,
        bytes,
    }
}

/// Creates a cluster with the content of `point` on the node of this `node.toml`.
pub(crate) async fn into_node(
    point: RestorePoint<'_>,
    plan: RestorePlan,
    config: &Path,
) -> Outcomes<ClusterId> {
    let mut disk = plan.begin(config)?;
    let progress = progress("restored");
    let written = point.write_log(disk.new_log(), parse::now(), |batch| {
        batch.writes.iter().for_each(|write| progress(write.bytes.len() as u64));
        disk.write(batch).map_err(Failure::from)
    });
    written.await?;
    Ok(disk.finish()?)
}

/// Refuses the keyring of another cluster. After a rotation of the admission key, one message
/// tells.
pub(crate) async fn check_keys(point: &RestorePoint<'_>, keyring: &ClientKeyring) -> Outcomes<()> {
    if keyring.admission_key().fingerprint() == point.manifest.admission_key {
        return Ok(());
    }
    for mut payloads in point.addresses().keys().flat_map(|address| point.messages(address, None)) {
        if let Some((_, sealed)) = payloads.next().await? {
            return Opener::new(keyring).open(sealed).map(drop).map_err(undecryptable);
        }
    }
    Ok(())
}

fn undecryptable(error: OpenError) -> Failure {
    let hint =
        "use a keyring with the payload keys that the cluster of this backup had at that time";
    Failure::new(4, "cannot_open", format!("cannot decrypt a message of the backup: {error}"), hint)
}

/// The messages of one address in a backup. Encryption binds a message to its address, so they are
/// decrypted in this process and encrypted again.
struct Source<'a> {
    point: &'a RestorePoint<'a>,
    address: &'a Address,
    group: Option<&'a GroupName>,
    opener: Opener,
    /// Messages that the target still has. They are left out.
    present: BTreeSet<MessageId>,
}

impl Source<'_> {
    /// Passes each message that is not present to `take`. Returns how many it passed and left out.
    async fn read(
        &mut self,
        mut take: impl AsyncFnMut(MessageId, Opened) -> Outcomes<()>,
    ) -> Outcomes<(u64, u64)> {
        let (mut count, mut present) = (0, 0);
        for mut payloads in self.point.messages(self.address, self.group) {
            let shard = payloads.shard();
            while let Some((_, sealed)) = payloads.next().await? {
                let opened =
                    self.opener.open_from(self.address, shard, sealed).map_err(undecryptable)?;
                let (id, _) = envelope::identify(sealed).expect("it was opened above");
                if self.present.contains(&id) {
                    present += 1;
                } else {
                    take(id, opened).await?;
                    count += 1;
                }
            }
        }
        Ok((count, present))
    }

    /// Like [`Source::publish`], but a failure or a signal says what is left and how to go on.
    async fn publish_all(
        &mut self,
        client: &SwarmMq,
        name: &Address,
        appends: bool,
    ) -> Outcomes<u64> {
        let published = tokio::select! {
            published = self.publish(client, name, appends) => published,
            _ = signals::wait() => Err(Failure::interrupted(true, "interrupted")),
        };
        let next = match appends {
            true => "then run this again: it adds only what is missing",
            false => "then run this again with another name after --as",
        };
        published.map_err(|failure| Failure {
            message: format!("{}; {name} has only a part of the messages", failure.message),
            hint: format!("{}; {next}", failure.hint),
            ..failure
        })
    }

    /// Returns how many messages an earlier run has stored.
    ///
    /// * `is_repeatable`: each message gets its old id as deduplication key.
    async fn publish(
        &mut self,
        client: &SwarmMq,
        name: &Address,
        is_repeatable: bool,
    ) -> Outcomes<u64> {
        let options = ProducerOptions::default();
        let (in_flight, producer) = (options.in_flight, client.producer(options));
        let (mut pending, progress) = (VecDeque::new(), progress("published"));
        let mut repeated = 0;
        let send = async |id, Opened { key, headers, body }| {
            progress(body.len() as u64);
            let headers = headers.into_iter().map(|header| (header.name, header.value)).collect();
            let dedup_key = is_repeatable.then(|| format!("swarmmq restore {id}").into());
            let message = Message { key, headers, dedup_key, ..Message::new(name.as_str(), body) };
            pending.push_back(producer.enqueue(message).await?);
            for oldest in pending.drain(..pending.len().saturating_sub(in_flight)) {
                repeated += u64::from(oldest.await?.duplicate && is_repeatable);
            }
            Ok(())
        };
        self.read(send).await?;
        for oldest in pending {
            repeated += u64::from(oldest.await?.duplicate && is_repeatable);
        }
        producer.close().await;
        Ok(repeated)
    }
}

/// Ids of the messages in an address, and in its dead letters unless those are being restored.
async fn stored_ids(
    client: &SwarmMq,
    name: &Address,
    source: &Address,
) -> Outcomes<BTreeSet<MessageId>> {
    let mut ids = BTreeSet::new();
    let dead = name.dead_letter().filter(|dead| dead != source);
    for address in [name].into_iter().chain(&dead) {
        let mut peeking = match client.peek_pages(address.as_str(), None, usize::MAX).await {
            Err(Error::Failed { code: Code::NoSuchAddress, .. }) if address != name => continue,
            peeking => peeking?,
        };
        while let Some(page) = peeking.next_page().await? {
            for message in page {
                ids.insert(message?.id);
            }
        }
    }
    Ok(ids)
}

/// Returns the number of messages that it added, and of those that the address had already.
async fn restore_address(
    point: &RestorePoint<'_>,
    (address, name): (&Address, &Address),
    args: &RestoreArgs,
    target: &Target,
) -> Outcomes<(u64, u64)> {
    let Some((order, settings, groups)) = point.definition(address) else {
        let hint =
            "`swarmmq restore --from LOCATION --at TIME --dry-run` lists the addresses of a time";
        let message = format!("the backup has no messages of {address} at {}", rfc3339(point.time));
        return Err(Failure::new(1, "no_such_address", message, hint));
    };
    if let Some(group) = args.group.as_ref().filter(|group| !groups.contains(group)) {
        let groups: Vec<&str> = groups.into_iter().map(GroupName::as_str).collect();
        let hint = format!("omit --group, or choose one of [{}]", groups.join(", "));
        return Err(Failure::new(
            1,
            "no_such_group",
            format!("{address} had no group {group}"),
            hint,
        ));
    }
    if name.is_dead_letter() {
        return Err(Failure::usage(
            "a dead-letter queue takes no publishes",
            "choose another name with --as",
        ));
    }
    let client = target.connect(CONNECT_TIME_MAX).await?;
    let opener = Opener::new(&load_keyring(&target.keyring_path()?)?);
    let present = match args.append {
        true => stored_ids(&client, name, address).await?,
        false => BTreeSet::new(),
    };
    let mut source = Source { point, address, group: args.group.as_ref(), opener, present };
    // Damage and missing keys show before anything is published.
    let (count, present) = source.read(async |_, _| Ok(())).await?;
    if !args.append {
        refuse_existing(&client, name).await?;
    }
    if args.dry_run {
        return Ok((count, present));
    }
    let repeated = if args.append {
        source.publish_all(&client, name, true).await?
    } else {
        claim(&client, name, order, settings.clone()).await?;
        source.publish_all(&client, name, false).await?;
        client.admin(AdminRequest::AddressSet { address: name.clone(), settings }).await?;
        0
    };
    let (backup, time, count) = (point.manifest.number, point.time, count - repeated);
    let restored = AdminRequest::Restored { address: name.clone(), backup, time, count };
    if let Err(error) = client.admin(restored).await {
        note(format!("warning: the restore is complete, but the history may not show it: {error}"));
    }
    Ok((count, present + repeated))
}

/// Creates the address with a backlog limit that no backup reaches. The limit is random: if it
/// reads back, no other client has created the address first.
async fn claim(client: &SwarmMq, name: &Address, order: Order, settings: Settings) -> Outcomes<()> {
    let mut random = [0; 4];
    crate::keys::random(&mut random);
    let backlog_bytes_max = Some((1 << 50) + u64::from(u32::from_be_bytes(random)));
    let settings = Settings { backlog_bytes_max, ..settings };
    client.admin(AdminRequest::AddressCreate { address: name.clone(), order, settings }).await?;
    match client.admin(AdminRequest::AddressInfo { address: name.clone() }).await? {
        Some(AdminResponse::Address(info))
            if info.settings.backlog_bytes_max == backlog_bytes_max =>
        {
            Ok(())
        }
        _ => Err(exists(name)),
    }
}

async fn refuse_existing(client: &SwarmMq, name: &Address) -> Outcomes<()> {
    match client.resolve(name, false, None).await {
        Err(Error::Failed { code: Code::NoSuchAddress, .. }) => Ok(()),
        Err(error) => Err(error.into()),
        Ok(_) => Err(exists(name)),
    }
}

fn exists(name: &Address) -> Failure {
    let hint =
        "add --append to give it the messages that it lacks, or choose another name with --as";
    Failure::new(1, "exists", format!("{name} exists; nothing was changed"), hint)
}
