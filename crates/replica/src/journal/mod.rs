//! The journal of a node: the events of all nodes, in append-only files outside consensus.
//!
//! [`Journal::handle`] takes [`Command`]s of the node and works on [`Files`]. It may block, so a
//! server runs it on a thread of its own. Nothing about messages depends on it.
//!
//! Invariant: a batch never changes, and a journal stores it at most once. Not here: which events
//! are recorded, and when journals are compared (`history`).

mod batch;
mod files;
mod query;
mod space;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use swarmmq_admin::{
    history::{Body, Event, Filter, Kind, Origin, Page, Query, Space},
    overrides::Override,
    settings::HistorySettings,
};
use swarmmq_codec::Field;
use swarmmq_protocol::{
    id::{ClusterId, NodeId},
    split_mix::mix,
    time::WallTime,
};

use self::space::Segments;

pub use self::{
    batch::{EventBatch, Part, Ranges, Stream, VersionVector},
    files::{Files, MemoryFiles},
};

/// Bytes of events in one response to another node. Small, because they share a link with messages.
const PART_BYTES: usize = 64 << 10;
/// Streams in one version vector. A journal with more is compared in several rounds.
const STREAMS_MAX: usize = 2_048;
/// Bytes of rare events that wait in memory while the disk refuses them.
const UNWRITTEN_BYTES_MAX: usize = 1 << 20;
const OVERRIDES: &str = "overrides";

/// What a node wants from its journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Reads the files. The first command of a process.
    Open(ClusterId, Origin),
    /// Stores batches of any node. Known ones are ignored.
    Append(Vec<EventBatch>),
    /// Replaces the stored overrides.
    SaveOverrides(Vec<Override>),
    /// Tells the request with this number whether the overrides are stored.
    ConfirmOverrides(u64),
    /// Deletes what is too old or too much, and checks one segment for damage.
    Maintain {
        /// The time up to which deletions may act.
        time: WallTime,
        /// Size and age. `None`: the node does not know them yet.
        settings: Option<HistorySettings>,
        /// The rest of the disk is needed for the log: only rare events are stored.
        is_disk_full: bool,
    },
    /// Lists what the journal has, from this stream on, to send it to a node.
    Compare(NodeId, Option<Stream>),
    /// Reads what the journal of a node lacks.
    Serve(NodeId, VersionVector),
    /// Reads events for the request with this number.
    Query(u64, Box<Query>),
}

/// What a journal tells its node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    /// The overrides that the previous process had.
    Overrides(Vec<Override>),
    /// An event to record: damage, or the crash of the previous process.
    Found(Box<Body>),
    /// Writing fails for this reason, or works again.
    Failure(Option<String>),
    /// To [`Command::ConfirmOverrides`], with the reason if they are not stored.
    Saved(u64, Option<String>),
    /// To [`Command::Compare`].
    Compared(NodeId, VersionVector),
    /// To [`Command::Serve`].
    Served(NodeId, Part),
    /// To [`Command::Query`].
    Page(u64, Page),
}

/// Part of `history.max_bytes` that a space may use, and the age at which longer intervals replace
/// its measurements.
const fn limits(space: Space) -> (u64, Duration) {
    const DAY: u64 = 86_400;
    let (percent, seconds) = match space {
        Space::Changes => (6, u64::MAX),
        Space::Clients | Space::Details => (5, u64::MAX),
        Space::Incidents | Space::Samples => (10, u64::MAX),
        Space::Views => (14, u64::MAX),
        Space::Traces | Space::Routing => (15, u64::MAX),
        Space::Flows => (3, 2 * 3_600),
        Space::LongFlows => (3, 7 * DAY),
        Space::Hours => (2, u64::MAX),
        Space::Minutes => (6, 7 * DAY),
        Space::Seconds => (6, DAY),
    };
    (percent, Duration::from_secs(seconds))
}

/// Whether the events of a space are stored even on a full disk.
pub const fn is_rare(space: Space) -> bool {
    matches!(space, Space::Changes | Space::Incidents)
}

/// Whether `process` ran on the disk of `me`.
fn is_earlier(process: Origin, me: Origin) -> bool {
    (process.node, process.disk) == (me.node, me.disk) && process != me
}

fn damage_found(what: &str) -> Response {
    let what = format!("{what}; no message is affected, and other nodes fill in what they have");
    Response::Found(Box::new(Body::Damage { what }))
}

/// The events of all nodes on one disk.
#[derive(Debug)]
pub struct Journal<F> {
    files: F,
    /// `None`: the journal is only read.
    owner: Option<(ClusterId, Origin)>,
    /// In the order of [`Space::ALL`].
    spaces: Vec<Segments>,
    is_disk_full: bool,
    /// Counts the segments that were checked.
    scrubbed: usize,
    unwritten: Vec<EventBatch>,
    overrides: Vec<Override>,
    are_overrides_saved: bool,
    failure: Option<String>,
}

impl<F: Files> Journal<F> {
    /// A journal that has not read its files yet.
    pub fn new(files: F) -> Self {
        Self {
            files,
            owner: None,
            spaces: Vec::new(),
            is_disk_full: false,
            scrubbed: 0,
            unwritten: Vec::new(),
            overrides: Vec::new(),
            are_overrides_saved: true,
            failure: None,
        }
    }

    /// Opens a journal for [`Journal::query`], and changes no file. Also returns the damage in
    /// words.
    pub fn read_only(files: F) -> Result<(Self, Vec<String>), String> {
        let mut journal = Self::new(files);
        journal.load()?;
        // A process has recorded all of these before its first measurement.
        if journal.spaces[Space::Seconds as usize].known().next().is_some() {
            for space in [Space::Changes, Space::Views] {
                journal.spaces[space as usize].expect_files();
            }
        }
        let damage = journal.take_damage();
        Ok((journal, damage))
    }

    /// The files, for a simulator that breaks them.
    pub fn files(&mut self) -> &mut F {
        &mut self.files
    }

    /// Carries out a command. After an error of the disk, the next [`Command::Maintain`] tries
    /// again.
    pub fn handle(&mut self, command: Command, out: &mut Vec<Response>) {
        let retries = matches!(command, Command::Maintain { .. });
        let failure = self.carry_out(command, out).err();
        if failure != self.failure && (retries || self.failure.is_none()) {
            self.failure.clone_from(&failure);
            out.push(Response::Failure(failure));
        }
        let damage = self.take_damage().into_iter();
        out.extend(damage.map(|what| damage_found(&what)));
    }

    fn carry_out(&mut self, command: Command, out: &mut Vec<Response>) -> Result<(), String> {
        match command {
            Command::Open(cluster, process) => {
                self.owner = Some((cluster, process));
                self.open(out)?;
            }
            Command::Append(batches) => self.append(batches)?,
            Command::SaveOverrides(overrides) => {
                (self.overrides, self.are_overrides_saved) = (overrides, false);
                self.save_overrides()?;
            }
            Command::ConfirmOverrides(number) => {
                out.push(Response::Saved(number, self.save_overrides().err()))
            }
            Command::Maintain { time, settings, is_disk_full } => {
                self.is_disk_full = is_disk_full;
                if self.spaces.is_empty() {
                    self.open(out)?;
                }
                // Each is tried, whatever happens to the others.
                self.find_deleted()
                    .and(self.maintain(time, settings))
                    .and(self.save_overrides())?;
            }
            // What cannot be stored would be requested again and again.
            Command::Compare(..) if self.failure.is_some() => {}
            Command::Compare(node, from) => {
                out.push(Response::Compared(node, self.version_vector(from)))
            }
            Command::Serve(node, theirs) => out.push(Response::Served(node, self.serve(&theirs)?)),
            Command::Query(number, query) => {
                self.find_deleted()?;
                let mut page = self.query(&query)?;
                if self.spaces.iter().any(Segments::has_new_damage) {
                    page.warnings.push("this node has just found damage in its journal, so events may be missing; repeat the command".to_owned());
                }
                out.push(Response::Page(number, page));
            }
        }
        Ok(())
    }

    fn load(&mut self) -> Result<(), String> {
        let names = self.files.list()?;
        let load = |space: &Space| Segments::load(&mut self.files, *space, &names);
        self.spaces = Space::ALL.iter().map(load).collect::<Result<_, _>>()?;
        Ok(())
    }

    fn open(&mut self, out: &mut Vec<Response>) -> Result<(), String> {
        self.load()?;
        let Some((cluster, me)) = self.owner else { return Ok(()) };
        let stored: Option<(ClusterId, Vec<Override>)> =
            space::read_value(&mut self.files, OVERRIDES)?;
        if stored.is_none() && self.had_overrides(me)? {
            out.push(damage_found("the saved overrides of this node are damaged or missing"));
            self.are_overrides_saved = false;
        }
        out.extend(
            stored.filter(|(of, _)| *of == cluster).map(|(_, all)| Response::Overrides(all)),
        );
        if let Some((previous, last_event_ms)) =
            self.ran_until().into_iter().rfind(|(it, _)| is_earlier(*it, me))
        {
            let stops =
                self.events(&Filter { since: last_event_ms, ..Filter::of(&[Kind::Stop]) })?;
            if !stops
                .iter()
                .any(|event| event.id.process == previous && event.body.kind() == Kind::Stop)
            {
                out.push(Response::Found(Box::new(Body::Crash { last_event_ms })));
            }
        }
        Ok(())
    }

    fn had_overrides(&mut self, me: Origin) -> Result<bool, String> {
        let is_own =
            |event: &Event| event.body.kind() == Kind::Override && is_earlier(event.id.process, me);
        Ok(self.files.list()?.iter().any(|name| name == OVERRIDES)
            || self.events(&Filter::of(&[Kind::Override]))?.iter().any(is_own))
    }

    /// Notices files that were deleted while the process runs.
    fn find_deleted(&mut self) -> Result<(), String> {
        let names = BTreeSet::from_iter(self.files.list()?);
        self.are_overrides_saved &= self.overrides.is_empty() || names.contains(OVERRIDES);
        self.spaces
            .iter_mut()
            .try_for_each(|segments| segments.find_deleted(&mut self.files, &names))
    }

    fn take_damage(&mut self) -> Vec<String> {
        self.spaces.iter_mut().flat_map(Segments::take_damage).collect()
    }

    /// Time of the latest event of each process.
    fn ran_until(&self) -> BTreeMap<Origin, WallTime> {
        let mut latest = BTreeMap::new();
        for (process, time) in self.spaces.iter().flat_map(Segments::ran_until) {
            let known = latest.entry(process).or_insert(time);
            *known = time.max(*known);
        }
        latest
    }

    /// Identifies the files, for cursors.
    fn id(&self) -> u64 {
        let process = self.owner.map(|(_, process)| process).to_bytes();
        let rewrites = self.spaces.iter().map(Segments::rewrites).sum();
        process.iter().fold(mix(rewrites), |hash, byte| mix(hash ^ u64::from(*byte)))
    }

    fn append(&mut self, mut batches: Vec<EventBatch>) -> Result<(), String> {
        batches.retain(|batch| {
            batch.is_valid() && (!self.is_disk_full || is_rare(batch.stream.space))
        });
        batches.sort_by_key(|batch| batch.stream.space);
        let me = self.owner.map(|(_, me)| me);
        for batch in
            batches.iter().filter(|batch| me.is_some_and(|me| is_earlier(batch.stream.process, me)))
        {
            self.spaces
                .get_mut(batch.stream.space as usize)
                .into_iter()
                .for_each(Segments::expect_files);
        }
        let mut result = Ok(());
        for batches in batches.chunk_by(|a, b| a.stream.space == b.stream.space) {
            let space = batches[0].stream.space;
            let segments =
                self.spaces.get_mut(space as usize).ok_or_else(|| "it is not open".to_owned());
            if let Err(error) =
                segments.and_then(|segments| segments.append(&mut self.files, batches))
            {
                let waiting: usize = self.unwritten.iter().map(|batch| batch.events.len()).sum();
                if is_rare(space) && waiting < UNWRITTEN_BYTES_MAX {
                    self.unwritten.extend_from_slice(batches);
                }
                result = Err(error);
            }
        }
        result
    }

    fn save_overrides(&mut self) -> Result<(), String> {
        if let Some((cluster, _)) = self.owner.filter(|_| !self.are_overrides_saved) {
            space::write_value(
                &mut self.files,
                OVERRIDES,
                &(cluster, self.overrides.clone()),
                true,
            )?;
            self.are_overrides_saved = true;
        }
        Ok(())
    }

    fn maintain(
        &mut self,
        time: WallTime,
        settings: Option<HistorySettings>,
    ) -> Result<(), String> {
        for (space, segments) in Space::ALL.iter().zip(&mut self.spaces) {
            let Some(settings) = settings else { break };
            let (percent, age_max) = limits(*space);
            segments.set_limits(settings.bytes_max / 100 * percent, age_max.min(settings.age_max));
            segments.expire(&mut self.files, time)?;
        }
        self.scrubbed += 1;
        let (round, space) = (self.scrubbed / Space::ALL.len(), self.scrubbed % Space::ALL.len());
        self.spaces[space].scrub(&mut self.files, round)?;
        self.spaces.iter_mut().try_for_each(|segments| segments.repair(&mut self.files))?;
        let unwritten = std::mem::take(&mut self.unwritten);
        self.append(unwritten)
    }

    /// What this journal has, or had until it expired, from the stream `from` on.
    pub fn version_vector(&self, from: Option<Stream>) -> VersionVector {
        let all = self.spaces.iter().flat_map(Segments::known);
        let mut all = all.filter(|(stream, _)| Some(*stream) >= from);
        let streams = all
            .by_ref()
            .take(STREAMS_MAX)
            .map(|(stream, ranges)| (stream, ranges.first_ones()))
            .collect();
        VersionVector {
            from,
            until: all.next().map(|(stream, _)| stream),
            only_rare: self.is_disk_full,
            streams,
        }
    }

    /// Batches that the journal with this version vector lacks, rare events first.
    fn serve(&mut self, theirs: &VersionVector) -> Result<Part, String> {
        let mut batches = Vec::new();
        let mut bytes_left = PART_BYTES;
        for segments in &mut self.spaces {
            segments.missing(&mut self.files, theirs, &mut bytes_left, &mut batches)?;
        }
        let next = if bytes_left == 0 { Some(theirs.from) } else { theirs.until.map(Some) };
        Ok(Part { batches, next })
    }
}
