//! Changes the roster of a cluster with the master key, and finds out what that has achieved.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use swarmmq_admin::{
    access::{AccessRequest, Pattern, QuotaChanges, Verb},
    format::FOURTH,
    key_uses::KeyUses,
    roster::{
        Confirmations, FIRST_ROSTER_BYTES_MAX, Member, Members, ROSTER_BYTES_MAX, ROTATION_OWED,
        Roster, RosterState, authors, sign_metadata,
    },
};
use swarmmq_client::{Address, AdminRequest, AdminResponse, Code, Error, Metadata, SwarmMq};
use swarmmq_protocol::{
    codec::Field,
    frame::WatchKeys,
    key_pair::PublicKey,
    principal::{PrincipalName, ROOT},
};
use swarmmq_seal::{RosterError, Rotation, Space, new_reader_prefixes};
use tokio::{task::JoinSet, time::Instant};

use crate::{
    failure::{Failure, Outcomes},
    keyrings::ROSTER_FILE,
    master_key::Operator,
    notes::note,
    overlaps,
    random::random,
    reasons::unexpected,
    templates::Resealing,
};

/// Longest wait for all clients to confirm new keys.
const CONFIRMATION_TIME_MAX: Duration = Duration::from_secs(5);
const CONFIRMATION_PAUSE: Duration = Duration::from_millis(50);
/// Longest wait for a node to admit a new master key. The pause keeps the node from throttling.
const HANDOVER_TIME_MAX: Duration = Duration::from_secs(15);
const HANDOVER_PAUSE: Duration = Duration::from_millis(250);
/// Times that a change begins anew because another operator was faster.
const ATTEMPTS_MAX: usize = 32;
/// Requests about addresses that are under way at once.
const REQUESTS_MAX: usize = 32;

/// What a change asks for beside other members.
pub struct Terms {
    /// Whose keys are replaced.
    pub rotation: Rotation,
    /// Time for which a replaced key is still accepted.
    pub overlap: Duration,
    /// Those of a new principal.
    pub quotas: Vec<(PrincipalName, QuotaChanges)>,
}

impl From<Rotation> for Terms {
    fn from(rotation: Rotation) -> Self {
        Self { rotation, overlap: Duration::ZERO, quotas: Vec::new() }
    }
}

/// A roster that the cluster has accepted, and the one before.
pub struct Change {
    /// The one that it has replaced.
    pub old: Roster,
    /// The one that counts now.
    pub new: Roster,
    /// What has become of the templates of schedules.
    pub resealing: Resealing,
    /// Whether ended epochs may have kept only the grants of their stored messages.
    is_tight: bool,
}

/// The roster of the cluster.
pub async fn state(client: &SwarmMq) -> Outcomes<RosterState> {
    match client.admin(AdminRequest::Access(AccessRequest::GetRoster)).await? {
        Some(AdminResponse::Roster(state)) => Ok(*state),
        _ => Err(unexpected()),
    }
}

/// Where messages of each key epoch are stored. `None`: a shard has not responded.
async fn key_uses(client: &SwarmMq) -> Outcomes<Option<KeyUses>> {
    match client.admin(AdminRequest::Access(AccessRequest::KeyUses)).await? {
        Some(AdminResponse::KeyUses(uses)) => Ok(uses),
        _ => Err(unexpected()),
    }
}

/// A backup can be from before `upgrade finalize`, and the operator's roster from after it. Until
/// that roster is in force, no keyring could run the command.
async fn raise_format(client: &SwarmMq) -> Outcomes<()> {
    let (name, value) = ("cluster.format".to_owned(), FOURTH.to_string());
    client.admin(AdminRequest::SettingSet { name, value }).await?;
    note(format!("the nodes now write data format {FOURTH}, which the latest roster needs"));
    Ok(())
}

/// The space for the roster after `old`. A failure must not hold up a revocation.
async fn space(client: &SwarmMq, old: &Roster) -> Space {
    let failure = match key_uses(client).await {
        Ok(uses) => return Space { bytes_max: ROSTER_BYTES_MAX, uses },
        Err(failure) => failure,
    };
    note(format!("warning: cannot make space in the roster: {}", failure.message));
    let is_large = old.to_bytes().len() > FIRST_ROSTER_BYTES_MAX;
    let bytes_max = if is_large { ROSTER_BYTES_MAX } else { FIRST_ROSTER_BYTES_MAX };
    Space { bytes_max, uses: None }
}

impl Operator {
    /// Gives the cluster the next roster, with the members that `edit` leaves. Then it seals the
    /// templates of schedules anew, also those that an earlier change has left.
    pub async fn change(
        &self,
        client: &SwarmMq,
        terms: &Terms,
        mut edit: impl FnMut(&mut Members) -> Outcomes<()>,
    ) -> Outcomes<Change> {
        let mut stored = None;
        if terms.rotation == Rotation::None {
            stored = self.prepare_for_new_readers(client, &mut edit).await?;
        }
        let mut change = self.submit(client, terms, stored.as_ref(), edit).await?;
        let can_lack_grants = stored.is_some() || terms.rotation == Rotation::All;
        if (change.is_tight || can_lack_grants && change.withholds_grants())
            && let Err(failure) = self.grant_latecomers(client, &change.new).await
        {
            note(format!(
                "warning: messages that were stored during this change may wait for their keys: {}\n  next: `swarmmq access rotate`",
                failure.message
            ));
        }
        change.resealing = self.reseal_templates(client, &change.new).await;
        if let Some(shortfall) = change.resealing.shortfall() {
            note(format!(
                "warning: the change of access is made, but {shortfall}\n  next: `swarmmq status`, then `swarmmq access rotate`"
            ));
        }
        Ok(change)
    }

    /// Ends the key epochs that `edit` would give to a new reader, and finds out where their
    /// messages are stored. `None`: there is no new reader, or it gets all keys that others have.
    async fn prepare_for_new_readers(
        &self,
        client: &SwarmMq,
        edit: &mut impl FnMut(&mut Members) -> Outcomes<()>,
    ) -> Outcomes<Option<KeyUses>> {
        let RosterState { roster, is_restored, .. } = state(client).await?;
        let mut members = roster.contents.members.clone();
        // The change itself reports what is wrong with it.
        if !roster.has_scheme_2() || is_restored || edit(&mut members).is_err() {
            return Ok(None);
        }
        let prefixes = new_reader_prefixes(&roster.contents.members, &members);
        if prefixes.is_empty() {
            return Ok(None);
        }
        self.key.check_members(&members)?;
        let rotation =
            self.submit(client, &Rotation::At(prefixes).into(), None, |_| Ok(())).await?;
        // Before the survey: a template counts as stored, so the reader would get its epoch.
        if let Some(shortfall) = self.reseal_templates(client, &rotation.new).await.shortfall() {
            note(format!("warning: the new reader may get earlier keys, because {shortfall}"));
        }
        let survey = async {
            let all = rotation.confirmations(client).await?;
            let is_confirmed = all.unconfirmed.is_empty() && all.silent.is_empty();
            if is_confirmed { key_uses(client).await } else { Ok(None) }
        };
        let why = match survey.await {
            Ok(Some(stored)) => return Ok(Some(stored)),
            Ok(None) => "a producer or a node does not respond".to_owned(),
            Err(failure) => failure.message,
        };
        note(format!(
            "warning: with a backup, the new reader can also open earlier messages of its addresses: {why}"
        ));
        Ok(None)
    }

    /// Brings back the grants of messages that were stored while `roster` was being made.
    async fn grant_latecomers(&self, client: &SwarmMq, roster: &Roster) -> Outcomes<()> {
        let Some(uses) = key_uses(client).await? else {
            return Err(Failure::new(6, "busy", "a shard does not respond", ""));
        };
        if uses.exceed(roster) {
            self.submit(client, &Rotation::None.into(), Some(&uses), |_| Ok(())).await?;
        }
        Ok(())
    }

    /// * `stored`: where messages of each epoch are stored, if that is known.
    async fn submit(
        &self,
        client: &SwarmMq,
        terms: &Terms,
        stored: Option<&KeyUses>,
        mut edit: impl FnMut(&mut Members) -> Outcomes<()>,
    ) -> Outcomes<Change> {
        for _ in 0..ATTEMPTS_MAX {
            // In this order: another command here may remember a roster at any time.
            let (remembered, state) = (self.remembered()?, state(client).await?);
            let is_restored = state.is_restored;
            let change =
                self.plan(client, state, remembered, &terms.rotation, stored, &mut edit).await?;
            self.sign_orphaned_metadata(client, &change).await;
            match self.set_roster(client, &change, terms).await {
                Err(Error::Failed { code: Code::Exists, .. }) => continue,
                Err(Error::Failed { code: Code::Version, .. }) if is_restored => {
                    raise_format(client).await?;
                    continue;
                }
                accepted => accepted?,
            };
            self.remember(&change.new);
            if let Err(failure) = overlaps::schedule_ends(&self.key, client, &change.new).await {
                note(format!(
                    "warning: a replaced keyring keeps the keys of new messages after its overlap: {}\n  next: `swarmmq access rotate` when the overlap has ended",
                    failure.message
                ));
            }
            change.report_resumption(client).await?;
            if is_restored {
                self.name_admitted(client, &change).await?;
            }
            // Its writers had their rules until just now.
            self.sign_orphaned_metadata(client, &change).await;
            return Ok(change);
        }
        let message = "other changes of access came first, again and again; nothing was changed";
        Err(Failure::new(6, "busy", message, "run the command again"))
    }

    /// Puts the new roster in force. If that has another master key, the cluster closes the
    /// connection, and the client opens one with that key.
    async fn set_roster(
        &self,
        client: &SwarmMq,
        change: &Change,
        terms: &Terms,
    ) -> Result<(), Error> {
        let (roster, overlap) = (change.new.to_bytes(), terms.overlap);
        let request = AccessRequest::SetRoster { roster, overlap, quotas: terms.quotas.clone() };
        if change.old.master == change.new.master {
            return client.admin(AdminRequest::Access(request)).await.map(drop);
        }
        client.use_keyring(self.keyring_of(&self.key)).await?;
        match client.admin(AdminRequest::Access(request)).await {
            Ok(_)
            | Err(Error::Unknown { .. } | Error::Failed { code: Code::Unauthenticated, .. }) => {}
            Err(error) => return Err(error),
        }
        let deadline = Instant::now() + HANDOVER_TIME_MAX;
        while Instant::now() < deadline {
            if state(client).await.is_ok_and(|state| state.roster.master == change.new.master) {
                return Ok(());
            }
            tokio::time::sleep(HANDOVER_PAUSE).await;
        }
        let message = "no node has confirmed the new master key".to_owned();
        Err(Error::Unknown { code: Code::Deadline, message })
    }

    async fn plan(
        &self,
        client: &SwarmMq,
        RosterState { roster: old, overlapping, is_restored }: RosterState,
        remembered: Option<Roster>,
        rotation: &Rotation,
        stored: Option<&KeyUses>,
        edit: &mut impl FnMut(&mut Members) -> Outcomes<()>,
    ) -> Outcomes<Change> {
        // Principals that the old cluster got after its backup have its keys.
        let rotation = if is_restored { &Rotation::All } else { rotation };
        let present = &old.contents.edition;
        let lost = remembered.filter(|it| it.contents.edition != *present);
        let lost = lost.filter(|it| !present.follows(&it.contents.edition));
        if let Some(lost) = &lost {
            let can_resume = lost.contents.edition.follows(present);
            if !can_resume || *rotation != Rotation::All {
                return Err(self.taken_back(lost, &old, can_resume));
            }
        }
        let earlier = Vec::from_iter(lost.iter().chain([&old]));
        let mut members = earlier[0].contents.members.clone();
        for (name, member) in &mut members {
            member.previous_key.take_if(|_| lost.is_some() || !overlapping.contains(name));
        }
        edit(&mut members)?;
        let keeps_root = members[ROOT].key == earlier[0].contents.members[ROOT].key;
        if let Some(root) = self.root_key().filter(|_| is_restored && keeps_root) {
            let or = "or replace root's key: `swarmmq access rotate root --overlap 0 --out FILE`";
            check_root(root, earlier[0], or)?;
        }
        let resealing = Resealing::default();
        match self.key.next_roster_knowing(stored, &earlier, members.clone(), rotation, &mut random)
        {
            Err(RosterError::TooLarge(_)) => {}
            new => return Ok(Change { new: new?, old, resealing, is_tight: false }),
        }
        let space = space(client, &old).await;
        let new = self.key.next_roster_within(&space, &earlier, members, rotation, &mut random)?;
        Ok(Change { old, new, resealing, is_tight: space.uses.is_some() })
    }

    /// Only the operator knows of changes that neither the backup nor the file has.
    async fn name_admitted(&self, client: &SwarmMq, change: &Change) -> Outcomes<()> {
        let Some(AdminResponse::Principals(all)) =
            client.admin(AdminRequest::Access(AccessRequest::List)).await?
        else {
            return Err(unexpected());
        };
        let enabled = all.iter().filter(|it| it.enabled).map(|it| it.name.as_str());
        let source = match change.new.version() > change.old.version() + 1 {
            true => self.roster_file.display().to_string(),
            false => format!("the backup, because there is no later {ROSTER_FILE} here"),
        };
        note(format!(
            "admitted again: {}\n  their keys and rules are those of {source}; who is disabled, and quotas, are as in the backup\n  next: repeat later changes of access",
            Vec::from_iter([ROOT].into_iter().chain(enabled)).join(", ")
        ));
        Ok(())
    }

    fn taken_back(&self, lost: &Roster, shown: &Roster, can_resume: bool) -> Failure {
        let (file, made) = (self.roster_file.display(), lost.version());
        let message = format!(
            "the cluster shows roster {}, which lacks the changes of roster {made} from this machine: it was restored, or a node lies; nothing was changed",
            shown.version()
        );
        let resume =
            format!("`swarmmq access rotate` brings back the principals of roster {made}; ");
        let is_revived = |(name, it): &(&String, &Member)| {
            lost.contents.members.get(*name).is_none_or(|own| own.key != it.key)
        };
        let revived = shown.contents.members.iter().filter(is_revived).map(|it| it.0.as_str());
        let admits = match Vec::from_iter(revived).join(", ") {
            names if names.is_empty() => names,
            names => format!(", with keyrings of {names} that roster {made} does not admit"),
        };
        let hint = format!(
            "{}to keep the cluster's principals{admits}, delete {file}, then `swarmmq access rotate`",
            if can_resume { &resume } else { "" }
        );
        Failure::new(1, "roster_outdated", message, hint)
    }

    /// Signs the metadata anew whose writers lose the rule `admin` or their key. Otherwise
    /// clients would refuse it. A failure must not hold up a revocation.
    async fn sign_orphaned_metadata(&self, client: &SwarmMq, change: &Change) {
        let [old, new] = [&change.old, &change.new].map(|it| &it.contents.edition);
        let keeps_master = new.is_author(&change.new.master, &change.old.master, "*");
        if keeps_master && old.authors.is_subset(&new.authors) {
            return;
        }
        let key = self.key.signing_key();
        let signed = async {
            let get = |client: SwarmMq, address| async move {
                client.admin(AdminRequest::MetadataGet { address }).await
            };
            let mut prefixes = change.lost(Verb::Admin);
            // A scheduled roster has kept the authors of keys that are no members any more.
            let of_members = authors(&change.old.contents.members);
            let has_others = old.authors.difference(&of_members).any(|it| *it != ROTATION_OWED);
            if has_others || !keeps_master {
                prefixes.push(Pattern::All);
            }
            for (address, response) in for_addresses(client, &prefixes, get).await? {
                let Some(AdminResponse::Metadata(Metadata { version, content })) = response else {
                    return Err(unexpected());
                };
                let before = old.open_metadata(&change.old.master, address.as_str(), &content);
                let after = new.open_metadata(&change.new.master, address.as_str(), &content);
                let (Some(content), None) = (before, after) else { continue };
                let metadata =
                    Metadata { version, content: sign_metadata(key, address.as_str(), &content) };
                match client.admin(AdminRequest::MetadataSet { address, metadata }).await {
                    Err(Error::Failed { code: Code::Exists | Code::NoSuchAddress, .. }) => {}
                    stored => _ = stored?,
                }
            }
            Ok(())
        };
        if let Err(failure) = signed.await {
            note(format!(
                "warning: attributes of SQS queues that this principal has set may become invalid: {}",
                failure.message
            ));
        }
    }
}

/// Fails unless the `roster` that a restored cluster is to get has this key for `root`. Otherwise
/// one of the two is outdated, and a keyring that was revoked would be admitted.
///
/// * `or`: what else can be done.
pub fn check_root(root: PublicKey, roster: &Roster, or: &str) -> Outcomes<()> {
    if roster.contents.members[ROOT].key == root {
        return Ok(());
    }
    let message = format!(
        "root's keyring here does not fit roster {}, the latest that counts, so one of them is outdated; nothing was changed",
        roster.version()
    );
    let hint = format!("use the latest keyring of root and the latest {ROSTER_FILE}, {or}");
    Err(Failure::new(1, "roster_outdated", message, hint))
}

impl From<RosterError> for Failure {
    fn from(error: RosterError) -> Self {
        let message = format!("{error}; nothing was changed");
        match error {
            RosterError::Forged => Self::new(
                4,
                "forged",
                message,
                "a node lies, or the servers are those of another cluster",
            ),
            RosterError::FirstScheme => {
                Self::new(1, "version", message, "`swarmmq access upgrade`")
            }
            RosterError::Member(..) => Self::usage(message, "see `swarmmq access --help`"),
            RosterError::Limit(_) | RosterError::TooLarge(_) => Self::new(
                6,
                "limit",
                message,
                "let principals publish to narrower prefixes, give them fewer rules, or remove some; `swarmmq access keys` shows the old keys that stored messages still need",
            ),
        }
    }
}

impl Change {
    /// The senders whose key epoch has ended.
    pub fn rotated(&self) -> Vec<&str> {
        let lasts = |id| self.new.contents.epochs.get(&id).is_some_and(|it| it.is_current);
        let ended = self.old.epochs().filter(|(id, epoch)| epoch.is_current && !lasts(*id));
        BTreeSet::from_iter(ended.map(|(_, epoch)| epoch.sender.as_str())).into_iter().collect()
    }

    /// Whether an ended epoch of the new roster lacks grants somewhere.
    fn withholds_grants(&self) -> bool {
        self.new.epochs().any(|(id, epoch)| {
            epoch.prefixes.iter().any(|prefix| !self.new.has_grants(id, prefix.as_str()))
        })
    }

    /// Says what a roster from before a restore has changed. The principals that it brings back may
    /// have been disabled, and have lost their quotas, so they are disabled.
    async fn report_resumption(&self, client: &SwarmMq) -> Outcomes<()> {
        if self.new.version() == self.old.version() + 1 {
            return Ok(());
        }
        let [old, new] = [&self.old, &self.new].map(|it| &it.contents.members);
        for name in old.keys().filter(|name| !new.contains_key(*name)) {
            note(format!("{name} is removed again"));
        }
        for name in new.keys().filter(|name| !old.contains_key(*name)) {
            let principal = PrincipalName::parse(name).expect("root was there before");
            client
                .admin(AdminRequest::Access(AccessRequest::Enable {
                    name: principal,
                    enabled: false,
                }))
                .await?;
            note(format!(
                "{name} is back, disabled and without quotas\n  next: `swarmmq access quota {name} ...`, `swarmmq access enable {name}`"
            ));
        }
        Ok(())
    }

    /// The prefixes at which some key of the old roster no longer has this right.
    fn lost(&self, verb: Verb) -> Vec<Pattern> {
        let mut lost = BTreeSet::new();
        for (name, old) in &self.old.contents.members {
            let new = self.new.contents.members.get(name);
            let new = new.filter(|new| old.keys().all(|key| new.keys().any(|it| it == key)));
            let keeps =
                |it: &Pattern| new.is_some_and(|new| new.rules.allows(verb, Some(it.as_str())));
            lost.extend(old.rules.prefixes(verb).into_iter().filter(|it| !keeps(it)));
        }
        lost.into_iter().collect()
    }

    /// The number of stored messages in each address that `name` could read, and no longer may with
    /// the same keys. Some may be sealed with new keys already.
    pub async fn exposed(&self, client: &SwarmMq, name: &str) -> Outcomes<BTreeMap<Address, u64>> {
        let Some(old) = self.old.contents.members.get(name) else { return Ok(BTreeMap::new()) };
        let new = self.new.contents.members.get(name).filter(|new| new.key == old.key);
        let keeps = |it: &str| new.is_some_and(|new| new.rules.allows(Verb::Consume, Some(it)));
        let mut prefixes = old.rules.prefixes(Verb::Consume);
        prefixes.retain(|prefix| !keeps(prefix.as_str()));
        let count = |client: SwarmMq, address: Address| async move {
            client.address_info(address.as_str()).await.map(|info| info.messages)
        };
        let count_letters = |client: SwarmMq, address: Address| async move {
            let Some(letters) = address.dead_letter() else { return Ok(0) };
            count(client, letters).await
        };
        let mut all = for_addresses(client, &prefixes, count).await?;
        let letters = for_addresses(client, &prefixes, count_letters).await?.into_iter();
        all.extend(letters.filter_map(|(address, count)| Some((address.dead_letter()?, count))));
        all.retain(|address, messages| *messages > 0 && !keeps(address.as_str()));
        Ok(all)
    }

    /// Waits until all connected clients seal with the new keys, or for 5 s. Fails unless
    /// their clients have signed all confirmations.
    pub async fn confirmations(&self, client: &SwarmMq) -> Outcomes<Confirmations> {
        let (version, deadline) = (self.new.version(), Instant::now() + CONFIRMATION_TIME_MAX);
        loop {
            let request = AdminRequest::Access(AccessRequest::Confirmations { version });
            let Some(AdminResponse::Confirmations(all)) = client.admin(request).await? else {
                return Err(unexpected());
            };
            if all.unconfirmed.is_empty() || Instant::now() >= deadline {
                // Another change may have followed.
                let own = &self.new.contents.edition;
                let mut latest = own.clone();
                if all.confirmed.values().any(|it| it.version > version) {
                    let roster = state(client).await?.roster;
                    let is_next = roster.continues_masters_of(&self.new) && roster.is_authentic();
                    latest = Some(roster.contents.edition)
                        .filter(|it| is_next && it.follows(own))
                        .unwrap_or(latest);
                }
                let is_true = |(key, it): (&_, &WatchKeys)| {
                    *key == it.holder && latest.is_named_by(it, version) && it.is_authentic()
                };
                if !all.confirmed.iter().all(is_true) {
                    return Err(Failure::new(
                        4,
                        "forged",
                        "a node or a client has forged a confirmation",
                        "",
                    ));
                }
                return Ok(all);
            }
            tokio::time::sleep(CONFIRMATION_PAUSE).await;
        }
    }
}

/// The result of `request` for each address below one of the `prefixes`, without dead-letter
/// queues.
async fn for_addresses<T: Send + 'static, F: Future<Output = Result<T, Error>> + Send + 'static>(
    client: &SwarmMq,
    prefixes: &[Pattern],
    request: impl Fn(SwarmMq, Address) -> F,
) -> Outcomes<BTreeMap<Address, T>> {
    let listed = if prefixes.is_empty() { Vec::new() } else { client.list_addresses().await? };
    let mut addresses = listed.into_iter().map(|(address, _)| address).filter(|address| {
        prefixes.iter().any(|prefix| prefix.covers(address.as_str())) && !address.is_dead_letter()
    });
    let (mut running, mut results) = (JoinSet::new(), BTreeMap::new());
    loop {
        for address in addresses.by_ref().take(REQUESTS_MAX - running.len()) {
            let response = request(client.clone(), address.clone());
            running.spawn(async move { (address, response.await) });
        }
        let Some(ended) = running.join_next().await else { return Ok(results) };
        match ended.expect("a request does not panic") {
            (_, Err(Error::Failed { code: Code::NoSuchAddress, .. })) => {}
            (address, result) => _ = results.insert(address, result?),
        }
    }
}
