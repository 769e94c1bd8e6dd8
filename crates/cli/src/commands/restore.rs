//! `restore` turns a backup into a new cluster, or publishes the messages of one of its addresses
//! again.
//!
//! A copy has a new id, and carries the [`Origin`] of its line. So `--append` recognizes it for as
//! long as it is stored. Its deduplication key keeps a repeated run from adding it again.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Range,
    path::PathBuf,
};

use clap::{ArgGroup, Args};
use serde_json::{Value, json};
use swarmmq_admin::{
    address::{AddressInfo, Settings},
    group::size,
    history::{Deletion, DeletionCause},
};
use swarmmq_backup::{Repository, RestorePoint, Undone};
use swarmmq_client::{
    Address, AdminRequest, AdminResponse, Code, Error, GroupName, Message, MessageState, Order,
    ProducerOptions, Receipt, SwarmMq, WallTime,
};
use swarmmq_operate::jobs::beside_messages;
use swarmmq_protocol::{
    delivery::{DeliveryOptions, Due},
    envelope::Batch,
    id::MessageId,
    job::JobOptions,
    limits::DEDUP_WINDOW,
    limits::PLAINTEXT_BYTES_DEFAULT,
    time::format_duration,
};
use swarmmq_seal::{Keys, OpenError, Opened, Opener, Origin};
use swarmmq_server::free_memory_bytes;

use crate::support::{
    backup_key::Trust,
    consent::Consent,
    discover::{CONNECT_TIME_MAX, Target},
    groups, history,
    output::{Failure, Outcomes, counted, note, print, print_line, table},
    parse::{self, rfc3339},
    principals::Principals,
    progress::Progress,
    restored_cluster::{into_node, plan, warn_of_gap, warn_of_memory},
    signals,
};

/// Backlog limits that mark an address which `restore --as` has created and not yet filled.
const CLAIMS: Range<u64> = 1 << 50..(1 << 50) + (1 << 32);
/// Each copy takes a deduplication key. If more of them fill a new address, they take it for a
/// second only, so that a backlog of any size fits.
const REMEMBERED_COPIES_MAX: u64 = 100_000;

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
    /// The messages that the latest deletion in the address has taken, up to --at
    #[arg(long, requires = "address", conflicts_with = "backup")]
    before_deletion: bool,
    /// Only say what would be restored
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    trust: Trust,
    #[command(flatten)]
    principals: Principals,
}

/// Runs `restore`.
pub(crate) async fn run(args: &RestoreArgs, target: &Target, as_json: bool) -> Outcomes<u8> {
    let repository = Repository::open(&args.from, false, free_memory_bytes)?;
    let keys = args.trust.keys(target, args.config.as_deref(), args.dry_run).await?;
    let repository = repository.trusting(keys).with_tail(true).await?;
    let point = match args.address.as_ref().filter(|_| args.before_deletion) {
        Some(address) => repository.before_deletion(address, args.group.as_ref(), args.at).await?,
        None => repository.restore_point(args.backup, args.at, parse::now()).await?,
    };
    point.check_memory(args.address.as_ref())?;
    warn_of_gap(&point.gap);
    let (number, time) = (point.manifest.number, rfc3339(point.time));
    let mut result = json!({
        "backup": number,
        "time": time,
        "exact": point.gap.shards == 0,
        "missing_max": point.gap.missing_max,
        "dry_run": args.dry_run,
    });
    let (later, leased) = (point.later_messages, point.leases());
    if args.address.is_none() {
        (result["later_messages"], result["leased"]) = (later.into(), leased.into());
    }
    let undone = point.undone.as_ref().map_or(String::new(), |&Undone { cause, time, .. }| {
        result["deletion"] = json!({ "cause": cause.name(), "time": rfc3339(time) });
        format!(", before {}", cause.meaning())
    });
    let what = match &args.address {
        Some(address) => {
            let name = args.name.as_ref().unwrap_or(address);
            let Counts { messages, present, settled, gone, again, .. } =
                restore_address(&point, (address, name), args, target).await?;
            (result["address"], result["messages"]) = (name.as_str().into(), messages.into());
            (result["present"], result["settled"]) = (present.into(), settled.into());
            result["again"] = json!(again);
            // Only a publish finds out whether a deduplication key is taken.
            result["gone"] = (!args.dry_run).then_some(gone).into();
            let present = match (args.append, args.dry_run && messages > 0, gone) {
                (false, ..) => String::new(),
                (true, true, _) => format!(
                    " ({present} are there), or fewer if an earlier --append has added some that have left since"
                ),
                (true, false, 0) => format!(" ({present} were there)"),
                (true, false, _) => format!(
                    " ({present} were there; {gone} were restored before, and since then settled, or deleted as dead letters)"
                ),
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
    print_line(format!("{verb} {what}, as of {time} (backup {number}){undone}"));
    if args.address.is_none() {
        print_line(format!(
            "whatever consumers held at that time or got after it can run twice: {leased} were leased then, and {later} were published just after it"
        ));
    }
    if args.config.is_some() && !args.dry_run {
        let rotate =
            if args.principals.keep_principals { "" } else { "`swarmmq access rotate` and " };
        print_line(format!(
            "next: start this node, and the others with empty data directories; then {rotate}`swarmmq status --wait nodes-healthy`"
        ));
    }
    Ok(0)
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
    let schedules = point.ticking_schedules();
    result["schedules"] = schedules.into();
    if schedules > 0 {
        note(format!(
            "the restored cluster ticks for {}, and makes up for the ticks within their catch-up times",
            counted(schedules, "schedule")
        ));
    }
    let plan = plan(&point);
    match &args.config {
        Some(config) if args.dry_run => {
            plan.check(config)?;
            warn_of_memory(&point, config)?;
        }
        Some(config) => {
            let cluster = into_node(point, plan, config, args.principals.keep_principals).await?;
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

/// The messages of one address in a backup. Encryption binds a message to its address, so they are
/// decrypted in this process and encrypted again.
struct Source<'a> {
    point: &'a RestorePoint<'a>,
    address: &'a Address,
    group: Option<&'a GroupName>,
    /// One for each set of keys that may fit.
    openers: Vec<Opener>,
    /// What the target has. It is left out.
    present: Stored,
    /// Whether an original counts as present after it became a dead letter or was redriven. Then
    /// it is there for only one group.
    follows_moves: bool,
    /// Whether messages that all groups had settled are left out.
    omits_settled: bool,
}

/// Why a copy is published, which is part of its deduplication key.
#[derive(Clone, Copy)]
enum Purpose {
    /// To fill a new address.
    Fill,
    /// To add it to an address in use. The key also keeps out a message that was consumed.
    Append,
}

impl Purpose {
    fn dedup_key(self, original: MessageId) -> String {
        match self {
            Self::Fill => format!("swarmmq copy {original}"),
            Self::Append => format!("swarmmq restore {original}"),
        }
    }
}

/// The messages in the address that is restored into.
struct Stored {
    address: Address,
    client: SwarmMq,
    /// With their offsets, and whether each is that of a dead letter, which has the same id.
    ids: BTreeMap<MessageId, Vec<(u64, bool)>>,
    /// The copies among them: origin, depth and own id.
    copies: BTreeMap<MessageId, Vec<(u32, MessageId)>>,
}

impl Stored {
    /// Reads the address and its dead letters. If those are the `source`, one that is there says
    /// nothing about another group's letter of the same message: only `follows_moves` reads them.
    async fn read(
        &mut self,
        backups: &Repository,
        source: &Address,
        follows_moves: bool,
    ) -> Outcomes<()> {
        let (client, name) = (&self.client, &self.address);
        let dead = name.dead_letter().filter(|dead| dead != source || follows_moves);
        // In the order in which a message moves, so that none is missed on its way.
        let mut parts = vec![client.peek_delayed(name.as_str(), usize::MAX).await?];
        for address in [name].into_iter().chain(&dead) {
            match client.peek_pages(address.as_str(), None, usize::MAX).await {
                Err(Error::Failed { code: Code::NoSuchAddress, .. }) if address != name => {}
                peeking => parts.push(peeking?),
            }
        }
        for mut peeking in parts {
            while let Some(page) = peeking.next_page().await? {
                backups.check_memory(0)?;
                for message in page {
                    let message = message?;
                    let place = (message.offset.0, !message.dead_reason.is_empty());
                    self.ids.entry(message.id).or_default().push(place);
                    if let Some(Origin { id, depth }) = message.origin {
                        self.copies.entry(id).or_default().push((depth, message.id));
                    }
                }
            }
        }
        Ok(())
    }

    /// Whether the message is still at `offset`, or with `follows_moves` at a later one. An earlier
    /// offset is that of an original which its group gave up.
    fn has_original(&self, id: MessageId, offset: u64, follows_moves: bool) -> bool {
        let mut offsets = self.ids.get(&id).into_iter().flatten();
        offsets.any(|(at, _)| *at == offset || (follows_moves && *at > offset))
    }

    /// The groups that are yet to settle a message which a redrive has put behind `offset`.
    async fn redriven_to(&self, id: MessageId, offset: u64) -> Outcomes<BTreeSet<GroupName>> {
        if self.ids.get(&id).into_iter().flatten().all(|(at, is_dead)| *is_dead || *at <= offset) {
            return Ok(BTreeSet::new());
        }
        let found = self.client.find_message(id).await?;
        let open = [MessageState::Ready, MessageState::Leased, MessageState::Retrying];
        let groups = found.into_iter().flat_map(|message| message.groups);
        Ok(groups.filter(|it| open.contains(&it.state)).map(|it| it.group).collect())
    }

    /// Whether a copy is there that was made after a message with this `origin`.
    fn has_copy(&self, origin: Origin) -> bool {
        self.copies.get(&origin.id).into_iter().flatten().any(|(depth, _)| *depth > origin.depth)
    }

    /// Whether any message of the line is there, other than `id`.
    fn has_relative(&self, id: MessageId, origin: Origin) -> bool {
        let mut copies = self.copies.get(&origin.id).into_iter().flatten();
        origin.id != id && self.ids.contains_key(&origin.id) || copies.any(|(_, it)| *it != id)
    }
}

/// The origin of message `id`. One that is no copy is its own, at depth 0.
fn origin_of(id: MessageId, opened: &Opened) -> Origin {
    opened.origin.as_deref().copied().unwrap_or(Origin { id, depth: 0 })
}

impl Source<'_> {
    /// Passes each message that is not left out to `take`.
    async fn read(
        &mut self,
        mut take: impl AsyncFnMut((MessageId, DeliveryOptions), Opened) -> Outcomes<()>,
    ) -> Outcomes<Counts> {
        let (mut counts, mut letters) = (Counts::default(), BTreeSet::new());
        for mut payloads in self.point.messages(self.address, self.group) {
            let shard = payloads.shard();
            while let Some((payload, sealed)) = payloads.next().await? {
                let opened = open(&mut self.openers, self.address, &sealed)?;
                let (id, origin) = (sealed.id(), origin_of(sealed.id(), &opened));
                // Each group that gives a message up makes a dead letter of it.
                if self.address.is_dead_letter() && !letters.insert(id) {
                    continue;
                }
                // A delayed message gets a later offset when it is due.
                let follows_moves = self.follows_moves || payload.due_at.is_some();
                // A dead letter is there for only one group, whatever the target had before it.
                let has_other = match self.address.is_dead_letter() {
                    true => self.present.has_copy(origin),
                    false => self.present.has_relative(id, origin),
                };
                if has_other || self.present.has_original(id, payload.offset, follows_moves) {
                    counts.present += 1;
                    continue;
                }
                let groups = self.point.settlements(shard, &payload);
                let served = match self.address.is_dead_letter() {
                    true => BTreeSet::new(),
                    false => self.present.redriven_to(id, payload.offset).await?,
                };
                let gets_twice = |(name, has_settled): &(&GroupName, bool)| {
                    *has_settled || served.contains(*name)
                };
                if groups.clone().map(|it| gets_twice(&it)).min() == Some(true)
                    && !served.is_empty()
                {
                    counts.present += 1;
                    continue;
                }
                let is_settled = groups.clone().map(|(_, it)| it).min() == Some(true);
                counts.settled += u64::from(is_settled);
                if !(is_settled && self.omits_settled) {
                    // Its time to live stays behind: the operator wants the message back. The name
                    // of a copy must keep a second one out also while it runs, so it is not unique.
                    let job = sealed.first().options().job.for_copy();
                    let options = DeliveryOptions {
                        due: payload.due_at.map(Due::At),
                        ttl: None,
                        priority: payload.priority,
                        job: JobOptions { is_unique: false, ..job },
                        ..Default::default()
                    };
                    counts.largest_bytes = counts.largest_bytes.max(plaintext_bytes(&opened));
                    take((id, options), opened).await?;
                    counts.messages += 1;
                    for (group, _) in groups.filter(gets_twice) {
                        *counts.again.entry(group.to_string()).or_default() += 1;
                    }
                }
            }
        }
        Ok(counts)
    }

    /// Like [`Source::publish`], but a failure or a signal says what is left and how to go on.
    async fn publish_all(
        &mut self,
        client: &SwarmMq,
        purpose: Purpose,
    ) -> Outcomes<Vec<(Origin, Receipt)>> {
        let (name, next) = (
            self.present.address.clone(),
            match purpose {
                Purpose::Append => "run this again: it adds only what is missing",
                Purpose::Fill => {
                    "before a consumer starts, run this with --append: it adds only what is missing"
                }
            },
        );
        let failure = tokio::select! {
            published = self.publish(client, &name, purpose) => match published {
                Ok(duplicates) => return Ok(duplicates),
                Err(failure) => Failure { hint: format!("{}; then, {next}", failure.hint), ..failure },
            },
            _ = signals::wait() => {
                Failure { hint: next.into(), ..Failure::interrupted(true, "interrupted") }
            }
        };
        let message = format!("{}; {name} may have only a part of the messages", failure.message);
        Err(Failure { message, ..failure })
    }

    /// Returns the origins of the messages whose copies were stored before, with the receipts.
    async fn publish(
        &mut self,
        client: &SwarmMq,
        name: &Address,
        purpose: Purpose,
    ) -> Outcomes<Vec<(Origin, Receipt)>> {
        let options = ProducerOptions::default();
        let (in_flight, producer) = (options.in_flight, client.producer(options));
        let (mut pending, progress) = (VecDeque::new(), Progress::start());
        let (total, mut done) = (self.point.addresses().get(self.address).copied().unwrap_or(0), 0);
        let is_large = matches!(purpose, Purpose::Fill) && total > REMEMBERED_COPIES_MAX;
        let dedup_for =
            Some(if is_large { std::time::Duration::from_secs(1) } else { DEDUP_WINDOW });
        let mut duplicates = Vec::new();
        let order = client.address_info(name.as_str()).await.map(|info| info.order).ok();
        let send = async |(id, options): (MessageId, DeliveryOptions), opened: Opened| {
            let (origin, Opened { key, headers, body, .. }) = (origin_of(id, &opened), opened);
            done += 1;
            progress.show(done, total, || format!("{done} of at most {total} messages published"));
            let mut message = Message::new(name.as_str(), body)
                .copy_of(Origin { depth: origin.depth.saturating_add(1), ..origin })
                .dedup_key(purpose.dedup_key(id));
            message.key = key;
            let has_priorities = order.is_some_and(|order| order != Order::Total);
            let priority = if has_priorities { options.priority } else { Default::default() };
            message.delivery = DeliveryOptions { priority, dedup_for, ..options };
            message.headers.extend(headers.into_iter().map(|header| (header.name, header.value)));
            pending.push_back((origin, producer.enqueue(message).await?));
            for (origin, oldest) in pending.drain(..pending.len().saturating_sub(in_flight)) {
                duplicates.extend(Some((origin, oldest.await?)).filter(|(_, it)| it.deduplicated));
            }
            Ok(())
        };
        self.read(send).await?;
        for (origin, oldest) in pending {
            duplicates.extend(Some((origin, oldest.await?)).filter(|(_, it)| it.deduplicated));
        }
        producer.close().await;
        Ok(duplicates)
    }

    /// Publishes what is not present. Corrects `counts` by what other runs have added, and returns
    /// the receipts of those copies that are gone.
    async fn add(
        &mut self,
        client: &SwarmMq,
        purpose: Purpose,
        counts: &mut Counts,
    ) -> Outcomes<Vec<Receipt>> {
        let duplicates = self.publish_all(client, purpose).await?;
        if !duplicates.is_empty() {
            self.present.read(self.point.repository, self.address, self.follows_moves).await?;
        }
        let (there, gone): (Vec<_>, Vec<_>) =
            duplicates.into_iter().partition(|(origin, _)| self.present.has_copy(*origin));
        counts.messages -= (there.len() + gone.len()) as u64;
        counts.present += there.len() as u64;
        counts.gone = gone.len() as u64;
        Ok(gone.into_iter().map(|(_, receipt)| receipt).collect())
    }
}

/// What became of the messages of an address in a backup.
#[derive(Default)]
struct Counts {
    /// Added now.
    messages: u64,
    /// The target had them already.
    present: u64,
    /// The target lacked them, and all groups had settled them. See [`Source::omits_settled`].
    settled: u64,
    /// An earlier `--append` has added them, and the target no longer has them.
    gone: u64,
    /// For each group of the target: how many of the messages that it lacks the group had settled.
    again: BTreeMap<String, u64>,
    /// Size of the largest of `messages`, with its headers.
    largest_bytes: u64,
}

async fn restore_address(
    point: &RestorePoint<'_>,
    (address, name): (&Address, &Address),
    args: &RestoreArgs,
    target: &Target,
) -> Outcomes<Counts> {
    let Some((order, mut settings, groups)) = point.definition(address) else {
        let hint =
            "`swarmmq restore --from LOCATION --at TIME --dry-run` lists the addresses of a time";
        let message = format!("the backup has no messages of {address} at {}", rfc3339(point.time));
        return Err(Failure::new(1, "no_such_address", message, hint));
    };
    if let Some(group) = args.group.as_ref().filter(|group| !groups.contains(group)) {
        return Err(no_such_group(address, group, groups));
    }
    if name.is_dead_letter() {
        return Err(takes_no_publishes(name));
    }
    let client = target.connect(CONNECT_TIME_MAX).await?;
    let keys = client.keys().await?;
    let openers = openers(point, &keys, &args.trust)?;
    refuse_unless_sender(&keys, name)?;
    if let Some(undone) = &point.undone {
        refuse_outdated(&client, address, undone, args).await?;
    }
    let (ids, copies) = Default::default();
    let mut present = Stored { address: name.clone(), client: client.clone(), ids, copies };
    let (mut is_in_use, mut follows_moves, mut readers) = (false, false, Vec::new());
    if args.append {
        let info = info_of(&client, name).await.map_err(|failure| suggest_new(name, failure))?;
        warn_of_order(address, order, &info);
        is_in_use = !is_unfinished(&info.settings);
        // What a deletion has taken cannot have moved since.
        follows_moves = point.undone.is_none() && groups.len().max(info.groups.len()) <= 1;
        present.read(point.repository, address, follows_moves).await?;
        readers.extend(info.groups.iter().map(|group| group.name.to_string()));
    }
    let (group, omits_settled) = (args.group.as_ref(), is_in_use);
    let mut source =
        Source { point, address, group, openers, present, follows_moves, omits_settled };
    // Damage and missing keys show before anything is published.
    let mut counts = source.read(async |_, _| Ok(())).await?;
    if !args.append {
        refuse_existing(&client, name).await?;
        confirm_inherited(&client, name, args).await?;
    }
    counts.again.retain(|group, _| readers.contains(group));
    warn_of_settled(&counts, omits_settled);
    if let Some((undone, group)) = point.undone.as_ref().zip(group).filter(|_| name == address) {
        warn_of_kept(undone, group, counts.present);
    }
    if address.is_dead_letter() && readers.len() > 1 && counts.messages > 0 {
        warn_of_other_groups(name, &readers);
    }
    warn_of_dead_letters(point, address);
    warn_of_jobs(point, address, is_in_use);
    if args.dry_run {
        return Ok(counts);
    }
    if !is_in_use {
        refuse_unless_settable(&client, name).await?;
    }
    if !args.append {
        claim(&client, name, (order, fitting(&mut settings, &counts))).await?;
    }
    let purpose = if is_in_use { Purpose::Append } else { Purpose::Fill };
    let gone = source.add(&client, purpose, &mut counts).await?;
    if !is_in_use {
        finish(&client, name, settings).await?;
    }
    add_to_history(&client, point, name, counts.messages).await;
    refuse_deleted(&client, name, &gone, counts.messages).await?;
    Ok(counts)
}

async fn add_to_history(client: &SwarmMq, point: &RestorePoint<'_>, name: &Address, count: u64) {
    let (backup, time) = (point.manifest.number, point.time);
    let restored = AdminRequest::Restored { address: name.clone(), backup, time, count };
    if let Err(error) = client.admin(restored).await {
        note(format!("warning: the history may not show this restore: {error}"));
    }
}

/// For the present keys, and for those that the backup carries: the cluster may have dropped them.
fn openers(point: &RestorePoint<'_>, keys: &Keys, trust: &Trust) -> Outcomes<Vec<Opener>> {
    let keyrings = trust.keyring()?.into_iter().chain([keys.keyring().clone()]);
    let carried = keyrings.filter_map(|keyring| Keys::of_roster(&keyring, point.roster()?).ok());
    Ok(carried.chain([keys.clone()]).map(|keys| Opener::new(&keys)).collect())
}

fn open(openers: &mut [Opener], address: &Address, sealed: &Batch) -> Outcomes<Opened> {
    let mut results = openers.iter_mut().map(|opener| opener.open_from(address, sealed));
    let lacking = Err(OpenError::UnknownKey(sealed.head().key_id));
    let opened = results.find(|it| !matches!(it, Err(OpenError::UnknownKey(_))));
    opened.unwrap_or(lacking).map_err(|error| {
        let hint = "use a keyring that could consume this address at the time of the backup; if root's was replaced since, give the old one with --backup-keyring";
        Failure::new(4, "cannot_open", format!("cannot decrypt a message of the backup: {error}"), hint)
    })
}

/// Only senders get routing keys.
fn refuse_unless_sender(keys: &Keys, address: &Address) -> Result<(), Error> {
    keys.routing_key(address).map(drop).ok_or_else(|| {
        let principal = keys.keyring().principal();
        let message = format!("{principal} needs the rule publish for {address}");
        Error::Failed { code: Code::NotAllowed, message }
    })
}

fn plaintext_bytes(Opened { headers, body, .. }: &Opened) -> u64 {
    (body.len() + headers.iter().map(|it| it.name.len() + it.value.len()).sum::<usize>()) as u64
}

fn takes_no_publishes(dead: &Address) -> Failure {
    let hint = format!(
        "give the messages to all groups of their address with `--as {} --append`, or choose a new address with --as",
        without_dlq(dead)
    );
    Failure::usage("a dead-letter queue takes no publishes", hint)
}

fn no_such_group(address: &Address, group: &GroupName, groups: BTreeSet<&GroupName>) -> Failure {
    let groups: Vec<&str> = groups.into_iter().map(GroupName::as_str).collect();
    let hint = if groups.is_empty() {
        "omit --group: the address had no groups".to_owned()
    } else {
        format!("omit --group, or choose one of: {}", groups.join(", "))
    };
    Failure::new(1, "no_such_group", format!("{address} had no group {group}"), hint)
}

fn without_dlq(address: &Address) -> &str {
    address.as_str().trim_end_matches(".dlq")
}

fn warn_of_settled(counts: &Counts, are_omitted: bool) {
    for (group, count) in &counts.again {
        note(format!(
            "warning: group {group} had settled or skipped {count} of these messages, or has them since a redrive, and gets them too: all groups get what --append adds"
        ));
    }
    let messages = counted(counts.settled, "message");
    match (counts.settled, are_omitted) {
        (0, _) => {}
        (_, true) => note(format!(
            "leaving out {messages} that all groups had settled; a restore into a new address with --as includes them"
        )),
        (_, false) => note(format!(
            "warning: this includes {messages} that all groups had settled; --group GROUP takes only what a group had not"
        )),
    }
}

/// `--append` adds no message that is still stored, although `group` has lost it.
fn warn_of_kept(undone: &Undone, group: &GroupName, present: u64) {
    if present > 0 && matches!(undone.cause, DeletionCause::Seek | DeletionCause::GroupRemoval) {
        note(format!(
            "warning: leaving out {} that the address still stores, which group {group} may not get; `swarmmq group seek --to start` or `group create --from start` gives it all stored messages, and a new address with --as gets exactly those that it lost",
            counted(present, "message")
        ));
    }
}

/// A removal takes the dead letters too, and they are an address of their own.
fn warn_of_dead_letters(point: &RestorePoint<'_>, address: &Address) {
    let is_removal =
        point.undone.as_ref().is_some_and(|it| it.cause == DeletionCause::AddressRemoval);
    if let Some(dead) = address.dead_letter().filter(|dead| is_removal && dead != address) {
        note(format!(
            "if {address} had dead letters, this leaves them out; `--before-deletion --address {dead}` restores them"
        ));
    }
}

/// A copy is a new message, so what belongs to the original stays behind.
fn warn_of_jobs(point: &RestorePoint<'_>, address: &Address, is_in_use: bool) {
    let jobs = point.jobs(&address.base());
    if let Some(left) = beside_messages(&jobs) {
        note(format!(
            "warning: this restores only messages, and not what {} had beside them: {left}\n  next: only a restore of the cluster has those; `swarmmq apply` can set schedules again",
            address.base()
        ));
    }
    if jobs.keep_s > 0 && !is_in_use {
        let time = format_duration(std::time::Duration::from_secs(jobs.keep_s.into()));
        note(format!(
            "warning: {} kept records for {time}, and the new address does not\n  next: `swarmmq address set --keep-records {time}`, for the messages that come later",
            address.base()
        ));
    }
}

fn warn_of_other_groups(name: &Address, groups: &[String]) {
    note(format!(
        "warning: all groups of {name} get these dead letters as new messages ({}), also those that have not given them up and so get them twice; a new address with --as avoids that",
        groups.join(", ")
    ));
}

fn warn_of_order(address: &Address, order: Order, target: &AddressInfo) {
    let name = &target.address;
    let kept = match (order, target.order) {
        _ if without_dlq(address) == name.as_str() && address != name => return,
        (Order::Total, Order::Key) => "only among messages of one key",
        (Order::Total | Order::Key, Order::None) => "not at all",
        _ => return,
    };
    note(format!(
        "warning: {name} keeps the order of {address} {kept}; a new address with --as keeps all of it"
    ));
}

/// Fails if the history has a later deletion in `address`, up to `--at`: the operator probably
/// means that one. Warns of a later one that the address has not lost messages by.
async fn refuse_outdated(
    client: &SwarmMq,
    address: &Address,
    undone: &Undone,
    args: &RestoreArgs,
) -> Outcomes<()> {
    let (until, group) = (args.at, args.group.as_ref().map(GroupName::as_str));
    let all = history::deletions(client, without_dlq(address)).await.unwrap_or_else(|it| {
        note(format!("warning: cannot look for later deletions in the history: {}", it.message));
        Vec::new()
    });
    let mut later = undone.later(all);
    later.retain(|(_, it)| it.group.is_empty() || group.is_none_or(|group| it.group == group));
    let last = later.iter().rposition(|((_, time), _)| until.is_none_or(|at| *time <= at));
    later.truncate(last.map_or(0, |last| last + 1));
    let found = format!("{} at {}", undone.cause.meaning(), rfc3339(undone.time));
    let has_lost = |it: &Deletion| {
        use DeletionCause::{DeadLetterExpiry, Eviction, Expiry, Replacement};
        // These go on all the time, and no backup is searched for them.
        let is_by_rule = matches!(it.cause, Expiry | DeadLetterExpiry | Eviction | Replacement);
        it.address == address.as_str() && (it.deleted > 0 || group.is_some()) && !is_by_rule
    };
    if let Some(((_, time), deletion)) = later.iter().rfind(|(_, it)| has_lost(it)) {
        if matches!(deletion.cause, DeletionCause::Cancellation | DeletionCause::Loss) {
            let message = format!(
                "the latest deletion in {address} is a {} at {}, which --before-deletion does not undo; nothing was changed",
                deletion.cause.name(),
                rfc3339(*time)
            );
            let hint = format!(
                "use --at alone; to undo the earlier deletion ({found}), add --at with a time just after that"
            );
            return Err(Failure::new(1, "no_backup", message, hint));
        }
        let message = format!(
            "the backups lack the latest deletion in {address} ({} at {}) and have only an earlier one ({found}); nothing was changed",
            deletion.cause.meaning(),
            rfc3339(*time)
        );
        let hint = "create a backup and run this again; if the log of that moment is gone, use --at alone; to undo the earlier deletion, add --at with a time between the two";
        return Err(Failure::new(1, "no_backup", message, hint));
    }
    if let Some(((_, time), Deletion { address: other, cause, .. })) = later.last() {
        note(format!(
            "warning: this undoes an earlier deletion ({found}), not the latest one in {other} ({} at {})",
            cause.meaning(),
            rfc3339(*time)
        ));
    }
    Ok(())
}

/// Fails if copies that are `gone` were deleted, not consumed: their deduplication keys keep out
/// messages that are still owed.
async fn refuse_deleted(
    client: &SwarmMq,
    name: &Address,
    gone: &[Receipt],
    added: u64,
) -> Outcomes<()> {
    if gone.is_empty() {
        return Ok(());
    }
    let (count, how) = match history::deletions(client, name.as_str()).await {
        Ok(deletions) => {
            let is_deleted = |copy: &&Receipt| {
                let here = |it: &&Deletion| it.shard == copy.shard && it.address == name.as_str();
                let mut runs =
                    deletions.iter().map(|(_, it)| it).filter(here).flat_map(|it| &it.offsets);
                runs.any(|(first, last)| {
                    copy.offset.is_none_or(|at| (*first..=*last).contains(&at))
                })
            };
            (gone.iter().filter(is_deleted).count(), "deleted since".to_owned())
        }
        Err(failure) => {
            (gone.len(), format!("consumed or deleted since (no history: {})", failure.message))
        }
    };
    if count == 0 {
        return Ok(());
    }
    let message = format!(
        "restored {} into {name}, but not {count} that an earlier --append has added and that were {how}",
        counted(added, "message")
    );
    let hint = format!(
        "to undo a purge, removal or seek, create a backup and restore with `--before-deletion --address {name} --append`; or choose a new address with --as"
    );
    Err(Failure::new(1, "restored_before", message, hint))
}

/// `settings` with a limit of size that all messages fit: it may have been lowered after they were
/// stored. `settings` then names its own limit, so that it takes the other back.
fn fitting(settings: &mut Settings, counts: &Counts) -> Settings {
    let limit = settings.message_bytes_max.unwrap_or(PLAINTEXT_BYTES_DEFAULT as u64);
    if counts.largest_bytes <= limit {
        return settings.clone();
    }
    settings.message_bytes_max = Some(limit);
    Settings { message_bytes_max: Some(counts.largest_bytes), ..settings.clone() }
}

/// Creates the address with a backlog limit that no backup reaches. The limit is random: if it
/// reads back, no other client has created the address first.
async fn claim(
    client: &SwarmMq,
    name: &Address,
    (order, settings): (Order, Settings),
) -> Outcomes<()> {
    let mut random = [0; 4];
    crate::support::random::random(&mut random);
    let backlog_bytes_max = Some(CLAIMS.start + u64::from(u32::from_be_bytes(random)));
    // Copies keep their own times, and none may expire before the restore is complete.
    let none = Some(std::time::Duration::ZERO);
    let settings = Settings { backlog_bytes_max, delay: none, max_age: none, ..settings };
    client.admin(AdminRequest::AddressCreate { address: name.clone(), order, settings }).await?;
    match info_of(client, name).await?.settings.backlog_bytes_max == backlog_bytes_max {
        true => Ok(()),
        false => Err(exists(name)),
    }
}

/// Fails before anything is published if the principal may not [`finish`].
async fn refuse_unless_settable(client: &SwarmMq, name: &Address) -> Outcomes<()> {
    let settings = Settings::default();
    match client.admin(AdminRequest::AddressSet { address: name.clone(), settings }).await {
        Ok(_) | Err(Error::Failed { code: Code::NoSuchAddress, .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Replaces the settings of [`claim`].
async fn finish(client: &SwarmMq, name: &Address, settings: Settings) -> Outcomes<()> {
    if let Some(age) = settings.max_age.filter(|age| !age.is_zero()) {
        note(format!(
            "warning: like the original, {name} lets messages expire after {}\n  next: `swarmmq address set {name} --max-age 0` keeps them",
            format_duration(age)
        ));
    }
    let set = client.admin(AdminRequest::AddressSet { address: name.clone(), settings }).await;
    set.map(drop).map_err(Failure::from).map_err(|failure| Failure {
        message: format!("{}; {name} has all messages, but not its settings", failure.message),
        hint: format!("{}; then, before a consumer starts, run this with --append", failure.hint),
        ..failure
    })
}

/// Whether the address still has the settings of [`claim`].
fn is_unfinished(settings: &Settings) -> bool {
    settings.backlog_bytes_max.is_some_and(|limit| CLAIMS.contains(&limit))
}

async fn info_of(client: &SwarmMq, name: &Address) -> Outcomes<AddressInfo> {
    match client.admin(AdminRequest::AddressInfo { address: name.clone() }).await? {
        Some(AdminResponse::Address(info)) => Ok(info),
        _ => Err(crate::support::reasons::unexpected()),
    }
}

fn suggest_new(name: &Address, mut failure: Failure) -> Failure {
    if failure.code == Code::NoSuchAddress.text() {
        failure.hint = format!("to create it again, give `--as {name}` without --append");
    }
    failure
}

async fn refuse_existing(client: &SwarmMq, name: &Address) -> Outcomes<()> {
    match client.resolve(name, false, None).await {
        Err(Error::Failed { code: Code::NoSuchAddress, .. }) => Ok(()),
        Err(error) => Err(error.into()),
        Ok(_) => Err(exists(name)),
    }
}

/// The consumers of a wildcard would run the restored jobs again, and leave no copy to look at.
async fn confirm_inherited(client: &SwarmMq, name: &Address, args: &RestoreArgs) -> Outcomes<()> {
    let inherited = groups::inherited_by(client, name).await?;
    if inherited.is_empty() {
        return Ok(());
    }
    let action = format!("give the messages of {name} to group {}", inherited.join(", and "));
    if args.dry_run {
        note(format!("warning: this would {action}"));
        return Ok(());
    }
    args.consent.confirm(action).await.map_err(|failure| Failure {
        hint: format!("choose a name outside that wildcard with --as; or {}", failure.hint),
        ..failure
    })
}

fn exists(name: &Address) -> Failure {
    let hint = "add --append to give it the messages that it does not have now, also consumed ones, or choose another name with --as";
    Failure::new(1, "exists", format!("{name} exists; nothing was changed"), hint)
}
