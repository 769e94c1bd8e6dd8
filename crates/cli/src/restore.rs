//! `restore` turns a backup into a new cluster, or publishes one of its addresses under another
//! name.

use std::{
    collections::VecDeque,
    path::{Path, PathBuf},
};

use clap::{ArgGroup, Args};
use serde_json::{Value, json};
use swarmmq_backup::{Gap, Repository, RestorePoint};
use swarmmq_client::{
    Address, AdminRequest, AdminResponse, ClusterId, Code, Error, GroupName, Message, Order,
    ProducerOptions, SwarmMq, WallTime, admin::Settings,
};
use swarmmq_protocol::group::size;
use swarmmq_seal::{ClientKeyring, OpenError, Opened, Opener};
use swarmmq_server::RestorePlan;

use crate::{
    backup::progress,
    discover::{CONNECT_TIME_MAX, Target, load_keyring},
    output::{Failure, Outcomes, counted, note, print, print_line, table},
    parse::{self, rfc3339},
    signals,
};

/// Options of `restore`.
#[derive(Args, Debug)]
#[command(group(ArgGroup::new("what").required(true).multiple(true).args(["config", "address", "dry_run"])))]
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
    #[arg(long, requires = "name", value_parser = Address::parse)]
    address: Option<Address>,
    /// The address that gets its messages; it must not exist
    #[arg(long = "as", value_name = "ADDRESS", requires = "address", value_parser = Address::parse)]
    name: Option<Address>,
    /// Only the messages that this group had not settled [default: all stored messages]
    #[arg(long, requires = "address", value_parser = GroupName::parse)]
    group: Option<GroupName>,
    /// The moment right before the latest purge or removal of the address, up to --at
    #[arg(long, requires = "address", conflicts_with = "backup")]
    before_deletion: bool,
    /// Only say what would be restored
    #[arg(long)]
    dry_run: bool,
}

/// Runs `restore`.
pub(crate) async fn run(args: &RestoreArgs, target: &Target, as_json: bool) -> Outcomes<u8> {
    let repository = Repository::open(&args.from, false)?;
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
    let what = match args.address.as_ref().zip(args.name.as_ref()) {
        Some((address, name)) => {
            let messages = restore_address(&point, (address, name), args, target).await?;
            (result["address"], result["messages"]) = (name.as_str().into(), messages.into());
            format!("{} of {address} into {name}", counted(messages, "message"))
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
}

impl Source<'_> {
    /// Passes each message to `take`, and returns their number.
    async fn read(&mut self, mut take: impl AsyncFnMut(Opened) -> Outcomes<()>) -> Outcomes<u64> {
        let mut count = 0;
        for mut payloads in self.point.messages(self.address, self.group) {
            let shard = payloads.shard();
            while let Some((_, sealed)) = payloads.next().await? {
                take(self.opener.open_from(self.address, shard, sealed).map_err(undecryptable)?)
                    .await?;
                count += 1;
            }
        }
        Ok(count)
    }

    async fn publish(&mut self, client: &SwarmMq, name: &Address) -> Outcomes<()> {
        let options = ProducerOptions::default();
        let (in_flight, producer) = (options.in_flight, client.producer(options));
        let (mut pending, progress) = (VecDeque::new(), progress("published"));
        let send = async |Opened { key, headers, body }| {
            progress(body.len() as u64);
            let headers = headers.into_iter().map(|header| (header.name, header.value)).collect();
            pending.push_back(
                producer
                    .enqueue(Message { key, headers, ..Message::new(name.as_str(), body) })
                    .await?,
            );
            for oldest in pending.drain(..pending.len().saturating_sub(in_flight)) {
                oldest.await?;
            }
            Ok(())
        };
        self.read(send).await?;
        for oldest in pending {
            oldest.await?;
        }
        producer.close().await;
        Ok(())
    }
}

/// Returns the number of messages.
async fn restore_address(
    point: &RestorePoint<'_>,
    (address, name): (&Address, &Address),
    args: &RestoreArgs,
    target: &Target,
) -> Outcomes<u64> {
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
    let mut source = Source { point, address, group: args.group.as_ref(), opener };
    // Damage and missing keys show before anything is published.
    let count = source.read(async |_| Ok(())).await?;
    refuse_existing(&client, name).await?;
    if args.dry_run {
        return Ok(count);
    }
    claim(&client, name, order, settings.clone()).await?;
    let published = tokio::select! {
        published = source.publish(&client, name) => published,
        _ = signals::wait() => Err(Failure::interrupted(true, "interrupted")),
    };
    published.map_err(|failure| Failure {
        message: format!("{}; {name} has only a part of the messages", failure.message),
        hint: format!("remove it with `swarmmq address rm {name}`, then run this again"),
        ..failure
    })?;
    client.admin(AdminRequest::AddressSet { address: name.clone(), settings }).await?;
    Ok(count)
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
        format!("choose another name with --as, or remove it first: `swarmmq address rm {name}`");
    Failure::new(1, "exists", format!("{name} exists; nothing was changed"), hint)
}
