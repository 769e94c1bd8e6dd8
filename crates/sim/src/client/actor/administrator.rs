//! An operator who seeks, purges, removes, creates and redrives at random, one request at a time.
//! After an unknown outcome only requests that create something are sent again.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    time::Duration,
};

use bytes::BytesMut;
use swarmmq_admin::{
    dead_letter::{DeadLetterFilter, DeadLetterInfo, DeadLetterRequest},
    frame::{Admin, AdminReply, Frame},
    group::{ControlChange, GroupRequest, Lifetime},
    message::MessageRef,
    rate::Rate,
    request::AdminRequest,
    response::AdminResponse,
    settings::Setting,
};
use swarmmq_catalog::event::NEXT_FORMAT_ADDRESS;
use swarmmq_model::history::{Call, Limits, Outcome, Position, Start};
use swarmmq_protocol::{
    error::{self, Code},
    frame::{Peek, Peeked, PeekedItem, StartAt},
    id::{Address, GroupName, MessageId, NodeId, Offset, ShardId},
    order::Order,
    time::{Instant, WallTime},
};
use swarmmq_seal::Opener;

use super::{number_of, position, time_of};
use crate::{
    clock::Clock,
    plan::{
        Plan, PlannedAddress,
        verbs::{GROUPS, Mix, NEXT_RELEASE, Verb},
    },
    rng::Rng,
};

/// Pause before a request is sent again.
const RETRY_PAUSE: Duration = Duration::from_millis(300);
/// Number of shards from which it adds no more.
const SHARDS_MAX: u32 = 5;
/// By how much the cluster's time may differ from the operator's.
const CLOCK_ERROR: Duration = Duration::from_millis(20);

/// One request with its response.
#[derive(Debug)]
pub struct Record {
    /// Address that it concerns.
    pub address: String,
    /// The request. A list of dead letters in it is still empty.
    pub call: Call,
    /// Its dead letters: the group, and where the message was. Nodes do not know message bodies.
    pub letters: Vec<(String, Position)>,
    /// When it was sent.
    pub invoked: Duration,
    /// When the response arrived. Without meaning if the outcome is unknown.
    pub completed: Duration,
    /// What the response said.
    pub outcome: Outcome,
}

/// One request to send.
#[derive(Clone, Debug)]
enum Task {
    CreateAddress,
    CreateGroup(GroupName, Start),
    Seek(GroupName, Start),
    RemoveGroup(GroupName),
    Purge,
    RemoveAddress,
    /// Lists the dead letters of a shard, to redrive or purge some.
    Select(ShardId, Verb),
    Redrive(ShardId, Option<GroupName>, Vec<DeadLetterInfo>),
    PurgeDeadLetters(ShardId, Vec<DeadLetterInfo>),
    /// Lists the dead letters of this shard and all later ones, after those found since then.
    Audit(ShardId, Vec<(String, Position)>, Option<Instant>),
    /// Reads these dead letters, which perhaps no consumer has seen.
    Read(ShardId, Vec<DeadLetterInfo>),
    Count,
    /// Asks for the plan of a forced recovery without all nodes but this one.
    PlanRecovery(NodeId),
    Set(Setting),
    /// Asks for what only the next data format has.
    UseNextFormat,
    Pin(ShardId, Option<NodeId>),
    Move(ShardId),
    /// Gives the wildcard of all addresses this group.
    Inherit(GroupName),
    Control(GroupName, ControlChange),
    /// Reads the delayed messages of a shard, or the others, to cancel or run one.
    Peek(ShardId, bool),
    /// The message with this id, and its number.
    Find(MessageId, u64),
    Cancel(MessageRef, u64),
    Run(MessageRef, u64),
}

const RESUME: ControlChange = ControlChange {
    lifetime: None,
    pause_ms: Some(0),
    key_limit: Some(0),
    rate_limit: Some(Rate::UNLIMITED),
};

impl Task {
    /// Whether it is sent again until it has succeeded.
    fn must_succeed(&self) -> bool {
        matches!(
            self,
            Self::CreateAddress
                | Self::CreateGroup(..)
                | Self::Audit(..)
                | Self::Read(..)
                | Self::Count
                | Self::Inherit(_)
                | Self::Control(_, RESUME)
                | Self::Set(Setting::Shards(_))
        )
    }
}

/// The operator's process.
#[derive(Debug)]
pub struct Administrator {
    /// What it requested and was told.
    pub records: Vec<Record>,
    /// Origin and time of publication of each dead letter that it has seen, in that order.
    pub listed: Vec<(Position, WallTime)>,
    /// The numbers of the dead letters that it has read, by their origin.
    pub read: BTreeMap<Position, u64>,
    /// When it asked to recover without nodes that were not lost, and whether it got a plan.
    pub mistakes: Vec<(Range<Duration>, bool)>,
    /// Number of moves that an old shard has refused.
    pub refused_moves: u64,
    addresses: Vec<PlannedAddress>,
    shards: u32,
    mix: Mix,
    rng: Rng,
    opener: Opener,
    /// Since when a group has been paused for certain, by address and name.
    paused: BTreeMap<(usize, GroupName), Instant>,
    /// The same for its limits.
    limited: BTreeMap<(usize, GroupName), (Instant, Limits)>,
    /// Addresses that may be missing, and whether that is certain.
    missing: BTreeMap<usize, bool>,
    /// Tasks with the index of their address.
    tasks: VecDeque<(usize, Task)>,
    /// When the first task was sent.
    sent_at: Option<Instant>,
    next_at: Instant,
    /// It chooses tasks of its own until then.
    until: Instant,
    /// No request is under way in the cluster from then on, unless it is waited for.
    calm_from: Instant,
}

impl Administrator {
    /// Creates the process, which first creates all groups.
    pub fn new(plan: &Plan, mix: Mix, opener: Opener, rng: Rng) -> Self {
        let mut administrator = Self {
            records: Vec::new(),
            listed: Vec::new(),
            read: BTreeMap::new(),
            mistakes: Vec::new(),
            refused_moves: 0,
            addresses: plan.addresses_to_create(),
            shards: plan.shards,
            mix,
            rng,
            opener,
            paused: BTreeMap::new(),
            limited: BTreeMap::new(),
            missing: (0..plan.addresses.len()).map(|address| (address, true)).collect(),
            tasks: VecDeque::new(),
            sent_at: None,
            next_at: Instant(0),
            until: Instant(0),
            calm_from: Instant(0),
        };
        if administrator.mix.has(Verb::Inherit) {
            let groups = GROUPS[..administrator.mix.groups].iter();
            administrator.tasks.extend(groups.map(|name| (0, Task::Inherit(group(name)))));
        }
        administrator.create_all();
        administrator
    }

    /// Lets it use the verbs of its run until `until`.
    pub fn begin(&mut self, until: Instant, calm_from: Instant) {
        (self.until, self.calm_from) = (until, calm_from);
    }

    /// Whether it has nothing to send or to wait for.
    pub fn is_done(&self) -> bool {
        self.tasks.is_empty()
    }

    /// Creates the addresses and groups that are missing.
    fn create_all(&mut self) {
        (0..self.addresses.len()).for_each(|address| self.create(address));
    }

    /// Does what is left when the load has ended.
    pub fn end_load(&mut self) {
        self.create_all();
        for address in (0..self.addresses.len()).filter(|_| self.mix.has(Verb::Control)) {
            let resume = |name: &&str| (address, Task::Control(group(name), RESUME));
            self.tasks.extend(GROUPS[..self.mix.groups].iter().map(resume));
        }
        for address in (0..self.addresses.len()).filter(|_| self.mix.has(Verb::RedriveAtEnd)) {
            let redrive = |shard| (address, Task::Select(ShardId(shard), Verb::Redrive));
            self.tasks.extend((0..self.shards).map(redrive));
        }
    }

    /// Counts the messages of all groups, and lists all dead letters.
    pub fn audit(&mut self) {
        for address in 0..self.addresses.len() {
            let list = Task::Audit(ShardId(0), Vec::new(), None);
            self.tasks.extend([(address, Task::Count), (address, list)]);
        }
    }

    fn create(&mut self, address: usize) {
        self.tasks.push_back((address, Task::CreateAddress));
        // Later an idle address can end before the next request, which would create it with other
        // settings. It inherits its groups then.
        let inherits = self.mix.has(Verb::Lull) && self.until > Instant(0);
        for name in &GROUPS[..if inherits { 0 } else { self.mix.groups }] {
            let task = Task::CreateGroup(group(name), self.draw_start());
            self.tasks.push_back((address, task));
        }
    }

    fn draw_start(&mut self) -> Start {
        if self.rng.chance(700) { Start::Oldest } else { Start::End }
    }

    fn draw_task(&mut self, now: Instant) {
        let address = self.rng.below(self.addresses.len() as u64) as usize;
        let name = group(GROUPS[self.rng.below(self.mix.groups as u64) as usize]);
        let shard = ShardId(self.rng.below(self.shards.into()) as u32);
        let start = self.draw_start();
        let moment = time_of(now).saturating_sub(Duration::from_millis(self.rng.below(3000)));
        // In a competition a limit lasts long enough to meet a new leader.
        let is_lasting = self.mix.has(Verb::Compete) && !self.limited.is_empty();
        if self.mix.has(Verb::Control) && self.rng.chance(if is_lasting { 50 } else { 250 }) {
            let change = self.draw_control(address);
            return self.tasks.push_back((address, Task::Control(name, change)));
        }
        if self.mix.has(Verb::Cancel) && self.rng.chance(300) {
            let is_delayed = self.mix.has(Verb::Delay) && self.rng.chance(300);
            return self.tasks.push_back((address, Task::Peek(shard, is_delayed)));
        }
        // Only that shows a message that has expired too early.
        if self.mix.has(Verb::ExpireToDeadLetters) && self.rng.chance(300) {
            return self.tasks.push_back((address, Task::Audit(ShardId(0), Vec::new(), None)));
        }
        if self.mix.has(Verb::Lull) && self.rng.chance(200) {
            return self.create(address);
        }
        let has = |verb| self.mix.has(verb);
        let task = match self.rng.below(if has(Verb::Move) { 25 } else { 20 }) {
            20.. => Task::Move(shard),
            0..5 if has(Verb::Redrive) => Task::Select(shard, Verb::Redrive),
            5..7 if has(Verb::PurgeDeadLetters) => Task::Select(shard, Verb::PurgeDeadLetters),
            7..10 if has(Verb::Seek) => Task::Seek(name, start),
            10 if has(Verb::Purge) => Task::Purge,
            11 if has(Verb::RemoveGroup) => Task::RemoveGroup(name),
            12 if has(Verb::RemoveAddress) => Task::RemoveAddress,
            13..16 if has(Verb::RedriveToGroup) => Task::Select(shard, Verb::RedriveToGroup),
            16..18 if has(Verb::SeekToTime) => Task::Seek(
                name,
                Start::Between(moment.saturating_sub(CLOCK_ERROR), moment + CLOCK_ERROR),
            ),
            18 if has(Verb::RecoverByMistake) => {
                Task::PlanRecovery(NodeId(self.rng.between(1, 4) as u16))
            }
            4 | 9 | 17 | 19 if has(Verb::AddShards) && self.shards < SHARDS_MAX => {
                Task::Set(Setting::Shards(self.shards + self.rng.between(1, 3) as u32))
            }
            3 | 8 | 15 | 19 if has(Verb::Pin) => {
                Task::Pin(shard, Some(NodeId(self.rng.below(4) as u16)).filter(|node| node.0 > 0))
            }
            _ if has(Verb::Upgrade) && self.rng.chance(300) => Task::UseNextFormat,
            _ if has(Verb::Upgrade) => Task::Set(Setting::Format(NEXT_RELEASE.newest)),
            _ => return,
        };
        let removes = matches!(task, Task::RemoveGroup(_) | Task::RemoveAddress);
        let adds =
            matches!(task, Task::Set(Setting::Shards(_))) && self.mix.has(Verb::RemoveAddress);
        self.tasks.push_back((address, task));
        self.tasks.extend(adds.then_some((address, Task::RemoveAddress)));
        if removes || adds {
            self.create(address);
        }
    }

    fn draw_control(&mut self, address: usize) -> ControlChange {
        let key_limit_max = if self.addresses[address].order == Order::None { 3 } else { 5 };
        let (count, period_ms) = match self.rng.below(3) {
            0 => (self.rng.between(1, 3) as u32, self.rng.between(500, 3000)),
            _ => (self.rng.between(5, 50) as u32, 1000),
        };
        let limits = ControlChange {
            lifetime: None,
            pause_ms: None,
            key_limit: Some(self.rng.between(1, key_limit_max) as u32),
            rate_limit: Some(Rate { count, period_ms }),
        };
        match self.rng.below(5) {
            _ if self.mix.has(Verb::Compete) => limits,
            0 | 1 => ControlChange { pause_ms: Some(u64::MAX), ..ControlChange::default() },
            2 => limits,
            _ => RESUME,
        }
    }

    /// Records the limits that `task` may end from now on.
    fn end_limits(&mut self, now: Instant, address: usize, task: &Task) {
        let ends = |(of, name): &(usize, GroupName)| match task {
            Task::Control(_, ControlChange { rate_limit: None, .. }) => false,
            Task::Control(group, _) | Task::RemoveGroup(group) => *of == address && group == name,
            Task::RemoveAddress => *of == address,
            _ => false,
        };
        for (key, value) in std::mem::take(&mut self.limited) {
            if !ends(&key) {
                self.limited.insert(key, value);
                continue;
            }
            let ((_, name), (since, limits)) = (key, value);
            self.records.push(Record {
                address: self.addresses[address].address.to_string(),
                call: Call::Limited(name.to_string(), limits),
                letters: Vec::new(),
                invoked: time_of(since),
                completed: time_of(now),
                outcome: Outcome::Done,
            });
        }
    }

    /// Records the pauses that `task` may end from now on.
    fn end_pauses(&mut self, now: Instant, address: usize, task: &Task) {
        let ends = |(of, name): &(usize, GroupName)| match task {
            Task::Control(group, RESUME) | Task::RemoveGroup(group) => {
                *of == address && group == name
            }
            Task::RemoveAddress => *of == address,
            _ => false,
        };
        for key in self.paused.keys().filter(|key| ends(key)).cloned().collect::<Vec<_>>() {
            self.records.push(Record {
                address: self.addresses[address].address.to_string(),
                call: Call::Paused(key.1.to_string()),
                letters: Vec::new(),
                invoked: time_of(self.paused.remove(&key).expect("listed above")),
                completed: time_of(now),
                outcome: Outcome::Done,
            });
        }
    }

    pub(super) fn pump(&mut self, now: Instant, out: &mut BytesMut) {
        if self.sent_at.is_some() || now < self.next_at {
            return;
        }
        if self.tasks.is_empty() && now < self.until {
            self.draw_task(now);
            self.next_at = now + Duration::from_millis(self.rng.between(1, 600));
        }
        if let Some((address, task)) = self.tasks.front().cloned() {
            self.end_pauses(now, address, &task);
            self.end_limits(now, address, &task);
            frame_of(&self.addresses[address], task).encode(1, out);
            self.sent_at = Some(now);
        }
    }

    pub(super) fn next_wake(&self) -> Option<Instant> {
        let has_work = !self.tasks.is_empty() || self.next_at < self.until;
        (has_work && self.sent_at.is_none()).then_some(self.next_at)
    }

    pub(super) fn disconnected(&mut self) {
        if let Some(sent_at) = self.sent_at {
            self.finish(sent_at, Outcome::Unknown, None, None);
        }
    }

    pub(super) fn frame(&mut self, now: Instant, frame: Frame) {
        let mut unread = None;
        if let Frame::AdminReply(AdminReply(AdminResponse::DeadLetters(page))) = &frame
            && let Some((of, Task::Audit(shard, ..) | Task::Select(shard, _))) = self.tasks.front()
        {
            let seen = |one: &DeadLetterInfo| (position(*shard, one.origin), one.published_at);
            self.listed.extend(page.letters.iter().map(seen));
            unread = (self.mix.has(Verb::ExpireToDeadLetters) && !page.letters.is_empty())
                .then(|| (*of, Task::Read(*shard, page.letters.clone())));
        }
        match frame {
            Frame::Peeked(peeked) => self.peeked(now, peeked),
            Frame::AdminReply(reply) => self.finish(now, Outcome::Done, Some(reply.0), None),
            Frame::Response(response) => {
                let outcome = match response.outcome {
                    error::Outcome::Ok => Outcome::Done,
                    error::Outcome::Failed => Outcome::Failed,
                    error::Outcome::Unknown => Outcome::Unknown,
                };
                self.finish(now, outcome, None, Code::from_number(response.code));
            }
            _ => {}
        }
        unread.into_iter().for_each(|task| self.tasks.push_front(task));
    }

    /// Notes the numbers of dead letters, or looks for one of other messages next.
    fn peeked(&mut self, now: Instant, Peeked { items, next_offset, end }: Peeked) {
        let Some((address, task)) = self.tasks.front().cloned() else { return };
        self.finish(now, Outcome::Done, None, None);
        let mut number = |item: &PeekedItem| {
            let opened = self.opener.open_from(&self.addresses[address].address, &item.sealed);
            number_of(&opened.expect("a stored message can be decrypted").body)
        };
        if let Task::Read(shard, mut letters) = task {
            self.read.extend(items.iter().filter_map(|item| {
                let letter = letters.iter().find(|it| it.offset == item.offset)?;
                Some((position(shard, letter.origin), number(item)))
            }));
            letters.retain(|letter| !end && letter.offset >= next_offset);
            if !letters.is_empty() {
                self.tasks.push_front((address, Task::Read(shard, letters)));
            }
        } else if let Some(item) = items.get(self.rng.below(items.len() as u64 + 1) as usize) {
            self.tasks.push_front((address, Task::Find(item.sealed.id(), number(item))));
        }
    }

    /// Ends the first task, or keeps it for another try.
    fn finish(
        &mut self,
        now: Instant,
        outcome: Outcome,
        response: Option<AdminResponse>,
        code: Option<Code>,
    ) {
        let sent_at = self.sent_at.take().expect("a response follows a request");
        let (address, task) = self.tasks.pop_front().expect("the request was the first task");
        let is_gone =
            matches!(task, Task::Read(..) | Task::Audit(..)) && code == Some(Code::NoSuchAddress);
        if task.must_succeed() && outcome != Outcome::Done && code != Some(Code::Exists) && !is_gone
        {
            self.tasks.push_front((address, task.clone()));
            self.next_at = now + RETRY_PAUSE;
        }
        // A late removal would make the next `CreateGroup` create the address, with other settings.
        // A late change of a pause would undo the next one.
        let ends_pauses =
            self.mix.has(Verb::Control) && matches!(task, Task::Control(..) | Task::RemoveGroup(_));
        if (matches!(task, Task::RemoveAddress) || ends_pauses) && outcome == Outcome::Unknown {
            self.next_at = self.calm_from.max(now + RETRY_PAUSE);
        }
        let has_one_shard = !self.addresses[address].is_spread;
        self.refused_moves += u64::from(has_one_shard && code == Some(Code::NotMovable));
        self.record(address, task, (sent_at, now), outcome, response);
    }

    /// Records a task that has ended, and adds those that follow from it.
    #[expect(clippy::too_many_lines, reason = "a table with one arm for each task")]
    fn record(
        &mut self,
        address: usize,
        task: Task,
        (sent_at, now): (Instant, Instant),
        outcome: Outcome,
        response: Option<AdminResponse>,
    ) {
        let inherited = self.follow_address(address, &task, outcome);
        let sent_at = if let Task::Audit(.., Some(since)) = task { since } else { sent_at };
        let mut record = |call, letters, outcome| {
            let address = self.addresses[address].address.to_string();
            let (invoked, completed) = (time_of(sent_at), time_of(now));
            self.records.push(Record { address, call, letters, invoked, completed, outcome });
        };
        let count = match &response {
            Some(AdminResponse::Count { messages, .. }) => Some(*messages),
            _ => None,
        };
        // The response does not say which dead letters were left out.
        let of_all = |letters: &[DeadLetterInfo]| match count {
            Some(count) if count < letters.len() as u64 => Outcome::Unknown,
            _ => outcome,
        };
        match (task, &response) {
            (Task::CreateGroup(name, start), _) => {
                record(Call::CreateGroup(name.to_string(), start), vec![], outcome);
            }
            (Task::Seek(name, start), _) => {
                record(Call::Seek(name.to_string(), start), vec![], outcome);
            }
            (Task::RemoveGroup(name), _) => {
                record(Call::RemoveGroup(name.to_string(), count), vec![], outcome);
            }
            (Task::CreateAddress, _) => {
                for (name, outcome) in
                    GROUPS[..self.mix.groups].iter().zip(inherited.into_iter().cycle())
                {
                    record(Call::CreateGroup((*name).to_owned(), Start::Oldest), vec![], outcome);
                }
            }
            (Task::Control(name, change), _) => {
                let limits = limits_of(&self.addresses[address], change);
                if limits != Limits::default() && outcome == Outcome::Done {
                    self.limited.insert((address, name.clone()), (now, limits));
                }
                if change.pause_ms == Some(u64::MAX) && outcome == Outcome::Done {
                    self.paused.entry((address, name)).or_insert(now);
                }
            }
            (Task::Find(_, number), Some(AdminResponse::Message(found))) => {
                found.iter().for_each(|it| {
                    let waits =
                        it.due_at.is_some() || it.groups.iter().any(|it| it.retry_at.is_some());
                    let task = if waits && number % 2 == 0 { Task::Run } else { Task::Cancel };
                    self.tasks.push_front((address, task((**it).clone().into(), number)))
                });
            }
            (Task::Cancel(_, number), _) => record(Call::Cancel(number), vec![], outcome),
            (Task::Run(_, number), _) => record(Call::Run(number), vec![], outcome),
            (Task::Inherit(_) | Task::Peek(..) | Task::Read(..) | Task::Find(..), _) => {}
            (Task::Purge, _) => record(Call::Purge(count), vec![], outcome),
            (Task::RemoveAddress, _) => record(Call::RemoveAddress, vec![], outcome),
            (Task::Redrive(shard, to, letters), _) => {
                let call =
                    to.map_or(Call::Redrive(vec![]), |to| Call::RedriveTo(to.to_string(), vec![]));
                record(call, origins(shard, &letters), of_all(&letters));
            }
            (Task::PurgeDeadLetters(shard, letters), _) => {
                record(Call::PurgeDeadLetters(vec![]), origins(shard, &letters), of_all(&letters));
            }
            (Task::Count, Some(AdminResponse::Groups(groups))) => {
                for info in groups {
                    record(Call::Count(info.name.to_string(), info.lag_messages), vec![], outcome);
                }
            }
            (Task::Audit(shard, mut found, _), Some(AdminResponse::DeadLetters(page))) => {
                found.extend(origins(shard, &page.letters));
                if shard.0 + 1 < self.shards {
                    let rest = Task::Audit(ShardId(shard.0 + 1), found, Some(sent_at));
                    self.tasks.push_front((address, rest));
                } else {
                    record(Call::ListDeadLetters(vec![]), found, outcome);
                }
            }
            (Task::Select(shard, verb), Some(AdminResponse::DeadLetters(page))) => {
                self.select(address, shard, verb, &page.letters);
            }
            (Task::PlanRecovery(_), plan) => {
                self.mistakes.push((time_of(sent_at)..time_of(now), plan.is_some()));
            }
            (Task::Count | Task::Audit(..) | Task::Select(..), _) => {}
            (Task::Set(Setting::Shards(count)), _) if outcome == Outcome::Done => {
                self.shards = count
            }
            (Task::Set(_) | Task::UseNextFormat | Task::Pin(..) | Task::Move(_), _) => {}
        }
    }

    /// Notes whether an address exists. Returns the outcome of the creation of inherited groups, if
    /// `task` may have created some.
    fn follow_address(&mut self, address: usize, task: &Task, outcome: Outcome) -> Option<Outcome> {
        match (task, outcome) {
            (_, Outcome::Failed) => None,
            (Task::RemoveAddress, _) => {
                self.missing.insert(address, outcome == Outcome::Done).and(None)
            }
            (Task::CreateAddress, _) if self.mix.has(Verb::Inherit) => {
                let is_certain = *self.missing.get(&address)?;
                if outcome == Outcome::Done {
                    self.missing.remove(&address);
                }
                Some(if is_certain { outcome } else { Outcome::Unknown })
            }
            _ => None,
        }
    }

    /// Applies `verb` to some of `letters` next.
    fn select(&mut self, address: usize, shard: ShardId, verb: Verb, letters: &[DeadLetterInfo]) {
        let some: Vec<_> = letters.iter().filter(|_| self.rng.chance(700)).cloned().collect();
        let to = group(GROUPS[self.rng.below(self.mix.groups as u64) as usize]);
        let task = match verb {
            _ if some.is_empty() => return,
            Verb::Redrive => Task::Redrive(shard, None, some),
            Verb::RedriveToGroup => Task::Redrive(shard, Some(to), some),
            _ => Task::PurgeDeadLetters(shard, some),
        };
        self.tasks.push_front((address, task));
    }
}

fn group(name: &str) -> GroupName {
    GroupName::parse(name).expect("a good name")
}

/// The limits that `change` sets in each shard of an address.
fn limits_of(planned: &PlannedAddress, change: ControlChange) -> Limits {
    let shards = planned.settings.shards.unwrap_or(1);
    let rate = change.rate_limit.filter(|rate| rate.is_limited());
    Limits {
        rate: rate.map(|rate| (rate.count, rate.period() * shards)),
        per_key: change.key_limit.filter(|limit| *limit > 0),
    }
}

fn origins(shard: ShardId, letters: &[DeadLetterInfo]) -> Vec<(String, Position)> {
    letters.iter().map(|one| (one.group.to_string(), position(shard, one.origin))).collect()
}

fn frame_of(planned: &PlannedAddress, task: Task) -> Frame {
    let (address, shard, from_offset, is_delayed) = match task {
        Task::Peek(shard, is_delayed) => (planned.address.clone(), shard, Offset(0), is_delayed),
        Task::Read(shard, letters) => {
            (planned.address.dead_letter().expect("it is short"), shard, letters[0].offset, false)
        }
        _ => return Frame::Admin(Admin(request(planned, task))),
    };
    Frame::Peek(Peek {
        address,
        shard,
        start: None,
        from_offset,
        messages_max: 64,
        bytes_max: 1 << 20,
        is_delayed,
    })
}

fn start_at(start: Start) -> StartAt {
    match start {
        Start::Oldest => StartAt::Oldest,
        Start::End => StartAt::End,
        Start::Between(_, until) => {
            StartAt::Time(Clock::default().wall((until - CLOCK_ERROR).as_nanos() as u64))
        }
    }
}

fn request(planned: &PlannedAddress, task: Task) -> AdminRequest {
    let (address, dry_run) = (planned.address.clone(), false);
    let offsets = |letters: Vec<DeadLetterInfo>| letters.iter().map(|one| one.offset).collect();
    match task {
        Task::Peek(..) | Task::Read(..) => unreachable!("it has a frame of its own"),
        Task::Inherit(group) => {
            let (address, lifetime) =
                (Address::parse_any(">").expect("a wildcard"), Lifetime::Permanent);
            AdminRequest::Group(GroupRequest::Create { address, group, start: None, lifetime })
        }
        Task::Control(group, change) => {
            AdminRequest::Group(GroupRequest::Control { address, group, change })
        }
        Task::Find(id, _) => AdminRequest::MessageFind(id),
        Task::Cancel(message, _) => AdminRequest::MessageCancel(message),
        Task::Run(message, _) => AdminRequest::MessageRun(message),
        Task::CreateAddress => {
            let (order, settings) = (planned.order, planned.settings.clone());
            AdminRequest::AddressCreate { address, order, settings }
        }
        Task::CreateGroup(group, start) => {
            let (start, lifetime) = (Some(start_at(start)), Lifetime::Permanent);
            AdminRequest::Group(GroupRequest::Create { address, group, start, lifetime })
        }
        Task::Seek(group, start) => {
            AdminRequest::GroupSeek { address, group, start: start_at(start), dry_run }
        }
        Task::RemoveGroup(group) => AdminRequest::GroupRemove { address, group, dry_run },
        Task::Set(setting) => {
            AdminRequest::SettingSet { name: setting.name().to_owned(), value: setting.value() }
        }
        Task::UseNextFormat => AdminRequest::AddressCreate {
            address: Address::parse(NEXT_FORMAT_ADDRESS).expect("it is a valid name"),
            order: Order::Total,
            settings: Default::default(),
        },
        Task::Pin(shard, node) => AdminRequest::Pin { shard, node },
        Task::Move(to) => AdminRequest::AddressMove { address, to },
        Task::Purge => AdminRequest::AddressPurge { address, dry_run },
        Task::RemoveAddress => AdminRequest::AddressRemove { address, dry_run },
        Task::Select(shard, _) | Task::Audit(shard, ..) => {
            let (filter, from_offset) = (DeadLetterFilter::default(), Offset(0));
            AdminRequest::DeadLetters(DeadLetterRequest::List {
                address,
                shard,
                filter,
                from_offset,
            })
        }
        Task::Redrive(shard, to_group, letters) => {
            let offsets = offsets(letters);
            AdminRequest::DeadLetters(DeadLetterRequest::Redrive {
                address,
                shard,
                to_group,
                offsets,
            })
        }
        Task::PurgeDeadLetters(shard, letters) => {
            let offsets = offsets(letters);
            AdminRequest::DeadLetters(DeadLetterRequest::Purge { address, shard, offsets })
        }
        Task::Count => AdminRequest::GroupList { address },
        Task::PlanRecovery(left) => AdminRequest::RecoveryPlan {
            lost: (1..=3).map(NodeId).filter(|node| *node != left).collect(),
        },
    }
}
