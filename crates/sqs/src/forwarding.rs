//! Copies messages in the background: dead letters to the target of their redrive policy, and the
//! messages of a topic to each of its queues.
//!
//! No node can do that, because a message is sealed for its address. A front end leases originals,
//! sends copies, and then acknowledges. If it ends in between, another repeats that, and the name
//! of each copy keeps it single. What cannot be copied stays in its group, where `status` sees it.
//! Only the messages of a topic for a queue that does not exist are discarded, as in SNS.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::join_all;
use swarmmq_client::{Address, Leased, Message, Producer, Seen};
use tokio::{
    sync::mpsc,
    task::{JoinSet, spawn_blocking},
    time::sleep,
};

use crate::{
    definition::{Redrive, Subscription, letters_group},
    error::{self, Fault, Result, no_queue},
    filter::Filter,
    message::Content,
    moving,
    names::{
        self,
        Service::{self, Sns, Sqs},
    },
    publishing::notification,
    receiving::{RECEIVE_COUNT, SENT_AT, SOURCE_ARN},
    sending::DEDUP_ID,
    subscriptions::policy_of,
    targets::Target,
    tenant::{Resource, Tenant, lock},
    uuid_of,
};

/// Pause between two searches for what other front ends have begun.
const SEARCH_PAUSE: Duration = Duration::from_secs(60);
const BATCH_MESSAGES_MAX: u16 = 128;
/// Messages wait for that long if their front end is killed.
const LEASE: Duration = Duration::from_secs(10);
const SEND_DEADLINE: Duration = Duration::from_secs(4);
const PULL_WAIT: Duration = Duration::from_secs(60);
/// Pauses after failures.
const PAUSE_FIRST: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(3);
/// Pause for a single message that its queue refuses.
const REFUSED_PAUSE: Duration = Duration::from_secs(60);

/// How often each [`Outcome`] and each error came.
pub(crate) type Counts = Mutex<BTreeMap<&'static str, u64>>;

/// A group whose messages are forwarded.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Route {
    service: Service,
    name: String,
    /// The id of a subscription. `None`: the dead letters of a queue.
    subscription: Option<String>,
}

/// All work that no request waits for. It stops when this is dropped.
#[derive(Default)]
pub(crate) struct Background {
    by_prefix: BTreeMap<String, PrefixTasks>,
}

/// The work of the tenants that share a prefix.
struct PrefixTasks {
    tenants: Vec<Arc<Tenant>>,
    _tasks: JoinSet<()>,
}

impl Background {
    /// Works as these tenants from now on. Only prefixes whose tenants have changed begin anew.
    pub(crate) fn set_tenants(&mut self, tenants: &[&Arc<Tenant>], counts: &Arc<Counts>) {
        let mut wanted = BTreeMap::<String, Vec<Arc<Tenant>>>::new();
        for tenant in tenants {
            wanted.entry(tenant.prefix.clone()).or_default().push(Arc::clone(tenant));
        }
        self.by_prefix.retain(|prefix, running| {
            let tenants = wanted.get(prefix).into_iter().flatten();
            tenants.map(Arc::as_ptr).eq(running.tenants.iter().map(Arc::as_ptr))
        });
        for (prefix, tenants) in wanted {
            self.by_prefix.entry(prefix).or_insert_with(|| PrefixTasks::start(tenants, counts));
        }
    }
}

impl PrefixTasks {
    fn start(tenants: Vec<Arc<Tenant>>, counts: &Arc<Counts>) -> Self {
        let mut tasks = JoinSet::new();
        let (sender, sources) = mpsc::unbounded_channel();
        for tenant in &tenants {
            *lock(&tenant.sources) = Some(sender.clone());
            tasks.spawn(search(Arc::clone(tenant)));
        }
        tasks.spawn(supervise(tenants.clone(), sources, Arc::clone(counts)));
        Self { tenants, _tasks: tasks }
    }
}

/// Reads all queues and topics now and then, which reports them to [`supervise`].
async fn search(tenant: Arc<Tenant>) {
    loop {
        let (queues, topics) = (tenant.all(Sqs).await, tenant.all(Sns).await);
        let pause = if queues.is_ok() && topics.is_ok() { SEARCH_PAUSE } else { PAUSE_MAX };
        for queue in queues.into_iter().flatten() {
            moving::adopt_abandoned(&tenant, queue).await;
        }
        tenant.forget_unused();
        sleep(pause).await;
    }
}

/// Keeps one task for each route of the `sources` that any of these tenants has read.
async fn supervise(
    tenants: Vec<Arc<Tenant>>,
    mut sources: mpsc::UnboundedReceiver<Arc<Resource>>,
    counts: Arc<Counts>,
) {
    let (mut tasks, mut latest) = (JoinSet::new(), BTreeMap::<Route, u64>::new());
    let task = |route: Route, version: u64| {
        let (tenants, counts) = (tenants.clone(), Arc::clone(&counts));
        async move {
            follow(&route, &tenants, &counts).await;
            (route, version)
        }
    };
    loop {
        tokio::select! {
            Some(source) = sources.recv() => {
                let ids = source.definition.subscriptions.iter().map(|it| Some(it.id.clone()));
                for subscription in ids.chain(source.definition.redrive.as_ref().map(|_| None)) {
                    let route = Route { service: source.service, name: source.name.clone(), subscription };
                    if latest.insert(route.clone(), source.version).is_none() {
                        tasks.spawn(task(route, source.version));
                    }
                }
            }
            Some(ended) = tasks.join_next() => {
                let (route, version) = ended.expect("forwarding does not panic");
                match latest[&route] {
                    // It may have been made again while its task ended.
                    newer if newer != version => _ = tasks.spawn(task(route, newer)),
                    _ => _ = latest.remove(&route),
                }
            }
        }
    }
}

/// Forwards as any tenant that may, until the route is gone or none of them may.
async fn follow(route: &Route, tenants: &[Arc<Tenant>], counts: &Counts) {
    let mut pause = PAUSE_FIRST;
    loop {
        let mut is_wanted = false;
        for tenant in tenants {
            // Its own, so that a full queue takes nothing from senders or other routes.
            let producer = tenant.copier(SEND_DEADLINE);
            let mut forwarder =
                Forwarder { route, tenant, producer, counts, filters: BTreeMap::new() };
            loop {
                match Box::pin(forwarder.step()).await {
                    Ok(true) => pause = PAUSE_FIRST,
                    Ok(false) => break,
                    Err(fault) => {
                        *lock(counts).entry(fault.kind.name).or_default() += 1;
                        is_wanted = true;
                        break;
                    }
                }
            }
        }
        // Also before the end: each read of a source starts its routes again.
        sleep(if is_wanted { pause } else { PAUSE_FIRST }).await;
        if !is_wanted {
            return;
        }
        pause = (pause * 2).min(PAUSE_MAX);
    }
}

/// One tenant's work on one route.
struct Forwarder<'a> {
    route: &'a Route,
    tenant: &'a Tenant,
    producer: Producer,
    counts: &'a Counts,
    /// By the id of the message that has the policy.
    filters: BTreeMap<String, Arc<Filter>>,
}

/// A route as of one moment.
struct Plan {
    source: Arc<Resource>,
    rule: Rule,
    /// The address and the group that have the originals.
    from: (String, String),
    /// The queue, and then that for what it cannot take.
    queues: Vec<Target>,
}

/// Why an original is not needed any more.
#[derive(Clone, Copy)]
enum Outcome {
    Copied,
    /// The filter of its time does not pass it.
    Filtered,
    /// Its queue does not exist.
    Discarded,
}

impl Outcome {
    /// Its label in the metric.
    fn code(self) -> &'static str {
        match self {
            Self::Copied => "ok",
            Self::Filtered => "filtered",
            Self::Discarded => "discarded",
        }
    }
}

enum Rule {
    Letters(Redrive),
    Notifications(Subscription),
}

impl Forwarder<'_> {
    /// Waits for messages and forwards them. False: the route is gone, or not for this tenant.
    async fn step(&mut self) -> Result<bool> {
        let Some(Plan { from: (address, group), .. }) = self.plan(0).await? else {
            return Ok(false);
        };
        let (client, _permit) = self.tenant.for_pull().await?;
        let puller = client.puller_of_existing(&address, &group)?;
        let pulled = match puller.receive(BATCH_MESSAGES_MAX, PULL_WAIT, LEASE).await {
            Err(error) if Fault::from(error.clone()).kind == error::DENIED => return Ok(false),
            pulled => pulled?,
        };
        // What cannot be decrypted comes again after its lease.
        let leased = Vec::from_iter(pulled.into_iter().flatten());
        if leased.is_empty() {
            return Ok(true);
        }
        let contents = Vec::from_iter(leased.iter().map(|it| Content::of(&it.message)));
        let version = contents.iter().filter_map(|it| it.extras.version).max();
        // It may have changed during the wait.
        let results = match self.plan(version.unwrap_or(0)).await {
            Ok(Some(plan)) => self.copy_all(&plan, &leased, contents).await,
            other => Err(other.err().unwrap_or_else(no_queue)),
        };
        let results = results.unwrap_or_else(|fault| vec![Err(fault); leased.len()]);
        let settled = leased.iter().zip(results).map(|(one, result)| self.settle(one, result));
        join_all(settled).await.into_iter().try_for_each(|it| it).map(|()| true)
    }

    /// As of `version` or later. `None`: the route is gone, or not for this tenant.
    async fn plan(&mut self, version: u64) -> Result<Option<Plan>> {
        let (tenant, Route { service, name, subscription }) = (self.tenant, self.route);
        let rule_of = |source: &Resource| match subscription {
            None => source.definition.redrive.clone().map(Rule::Letters),
            Some(id) => {
                let own = source.definition.subscriptions.iter().find(|it| it.id == *id);
                own.cloned().map(Rule::Notifications)
            }
        };
        let source = match tenant.cached(*service, name).await {
            // Another tenant or front end may have read a later version.
            Ok(source) if rule_of(&source).is_none() || source.version < version => {
                tenant.read(*service, name).await
            }
            other => other,
        };
        let source = match source {
            Err(fault) if fault.kind.is_of_sender() => return Ok(None),
            source => source?,
        };
        let Some(rule) = rule_of(&source) else { return Ok(None) };
        let (from, queues) = match &rule {
            Rule::Letters(it) => {
                let letters = (format!("{}.dlq", source.address), letters_group());
                (letters, vec![Target::own(it.target())])
            }
            Rule::Notifications(it) => ((source.address.clone(), it.group()), it.targets()),
        };
        let Ok(address) = tenant.address_of_target(&queues[0]) else { return Ok(None) };
        let keys = tenant.client.keys().await?;
        if !Address::parse(&address).is_ok_and(|it| keys.can_seal(&it)) {
            return Ok(None);
        }
        tenant.check_targets(source.writer.as_ref(), queues.clone()).await?;
        if let Rule::Notifications(subscription) = &rule {
            self.load_filters(&source, subscription).await?;
        }
        Ok(Some(Plan { source, rule, from, queues }))
    }

    async fn load_filters(&mut self, topic: &Resource, subscription: &Subscription) -> Result<()> {
        self.filters.retain(|id, _| subscription.filters().any(|it| it == id));
        for id in Vec::from_iter(subscription.filters()) {
            if !self.filters.contains_key(id) {
                let (policy, is_of_body) = policy_of(self.tenant, topic, id).await?;
                let filter = Filter::read(&policy, is_of_body).map_err(error::bad)?;
                self.filters.insert(id.clone(), Arc::new(filter));
            }
        }
        Ok(())
    }

    /// Returns one result for each of `leased`, whose `contents` these are.
    async fn copy_all(
        &self,
        plan: &Plan,
        leased: &[Leased],
        contents: Vec<Content>,
    ) -> Result<Vec<Result<Outcome>>> {
        let passed = self.filter(plan, contents).await;
        let addresses = &self.target_addresses(plan).await?;
        let copies = leased.iter().zip(passed).map(|(one, content)| async move {
            match content {
                Some(content) => self.copy(plan, addresses, &one.message, content).await,
                None => Ok(Outcome::Filtered),
            }
        });
        Ok(join_all(copies).await)
    }

    /// Replaces what the filter of its time does not pass with `None`. A large message can cost a
    /// filter most of a second, so that happens beside the thread that serves requests.
    async fn filter(&self, plan: &Plan, contents: Vec<Content>) -> Vec<Option<Content>> {
        let filter_of = |content: &Content| {
            let Rule::Notifications(subscription) = &plan.rule else { return None };
            let id = subscription.filter_at(content.extras.version.unwrap_or(u64::MAX))?;
            Some(Arc::clone(&self.filters[id]))
        };
        let filters = Vec::from_iter(contents.iter().map(filter_of));
        if filters.iter().all(Option::is_none) {
            return contents.into_iter().map(Some).collect();
        }
        let _permit = self.tenant.filtering.acquire().await.expect("it is never closed");
        let filtering = spawn_blocking(move || {
            let passed = contents.into_iter().zip(filters).map(|(content, filter)| {
                filter.is_none_or(|filter| filter.passes(&content)).then_some(content)
            });
            passed.collect()
        });
        filtering.await.expect("filters do not panic")
    }

    /// The addresses to try in turn. For a topic, only those of queues that exist: a read that
    /// finds none is never cached, so a new queue misses nothing that was published after it.
    async fn target_addresses(&self, plan: &Plan) -> Result<Vec<String>> {
        let mut addresses = Vec::new();
        for target in &plan.queues {
            if let Rule::Notifications(_) = plan.rule {
                match self.tenant.find_target(target).await {
                    Err(fault) if fault.kind == error::NO_QUEUE => continue,
                    Err(fault) if fault.kind == error::UNAVAILABLE => return Err(fault),
                    // An address can take messages although its metadata is of no use.
                    Ok(()) | Err(_) => {}
                }
            }
            addresses.push(self.tenant.address_of_target(target)?);
        }
        Ok(addresses)
    }

    /// Sends the copy of one message to the first of `addresses`, or else to the second.
    async fn copy(
        &self,
        plan: &Plan,
        addresses: &[String],
        seen: &Seen,
        content: Content,
    ) -> Result<Outcome> {
        let Some(address) = addresses.first() else { return Ok(Outcome::Discarded) };
        let copy = match &plan.rule {
            Rule::Letters(redrive) => letter(&plan.source, redrive, (seen, content), address),
            Rule::Notifications(own) => notification((&plan.source, own), (seen, content), address),
        };
        let copy = copy.dedup_key(format!("{} {}", plan.from.1, seen.id));
        let again = addresses.get(1).map(|address| {
            let mut again = copy.clone();
            again.address.clone_from(address);
            again
        });
        match (self.producer.send(copy).await.map_err(Fault::from), again) {
            (Err(fault), Some(again)) if fault.kind == error::PARAMETER => {
                self.producer.send(again).await?;
            }
            (sent, _) => _ = sent?,
        }
        Ok(Outcome::Copied)
    }

    /// Ends the lease of an original. Fails if its route has to pause.
    async fn settle(&self, leased: &Leased, copied: Result<Outcome>) -> Result<()> {
        let (client, receipt) = (&self.tenant.client, &leased.receipt);
        // With any status, the message is settled or another front end has it.
        let (code, _status) = match copied {
            Ok(outcome) => (outcome.code(), client.ack_late(receipt).await?),
            Err(Fault { kind: kind @ error::PARAMETER, .. }) => {
                (kind.name, client.release(receipt, REFUSED_PAUSE).await?)
            }
            Err(fault) => {
                let _status = client.release(receipt, Duration::ZERO).await?;
                return Err(fault);
            }
        };
        *lock(self.counts).entry(code).or_default() += 1;
        Ok(())
    }
}

/// The message that a dead-letter queue gets. It keeps its id, its time and its count of receives.
fn letter(
    source: &Resource,
    redrive: &Redrive,
    (seen, mut content): (&Seen, Content),
    address: &str,
) -> Message {
    let id = content.extras.id.get_or_insert_with(|| uuid_of(&seen.id.to_string())).clone();
    let system = &mut content.extras.system;
    let earlier: u64 = system.get(RECEIVE_COUNT).and_then(|it| it.parse().ok()).unwrap_or(0);
    let receives = earlier.saturating_add(redrive.receives_max.into());
    system.insert(RECEIVE_COUNT.into(), receives.to_string());
    system.entry(SENT_AT.into()).or_insert_with(|| seen.published_at.0.to_string());
    system.insert(SOURCE_ARN.into(), names::arn_with(&redrive.target_arn, &source.name));
    system.extend(source.is_fifo.then(|| (DEDUP_ID.into(), id)));
    content.into_copy(seen, address)
}
