//! Copies messages in the background: dead letters to the target of their redrive policy, and the
//! messages of a topic to each of its queues.
//!
//! No node can do that, because a message is sealed for its address. A front end leases originals,
//! sends copies, and then acknowledges. If it ends in between, another repeats that, and the name
//! of each copy keeps it single. What cannot be copied stays in its group, where `status` sees it.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::join_all;
use swarmmq_client::{Address, Leased, Message, Producer, ProducerOptions, Seen};
use tokio::{sync::mpsc, task::JoinSet, time::sleep};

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

/// How often a message was forwarded (`ok`) or `filtered`, and how often each error came.
pub(crate) type Counts = Mutex<BTreeMap<&'static str, u64>>;

/// A group whose messages are forwarded.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Route {
    service: Service,
    name: String,
    /// The id of a subscription. `None`: the dead letters of a queue.
    subscription: Option<String>,
}

/// Starts all work that no request waits for.
pub(crate) fn start(tenants: &[&Arc<Tenant>], counts: &Arc<Counts>, tasks: &mut JoinSet<()>) {
    let mut by_prefix = BTreeMap::<&str, Vec<Arc<Tenant>>>::new();
    for tenant in tenants {
        by_prefix.entry(&tenant.prefix).or_default().push(Arc::clone(tenant));
    }
    for tenants in by_prefix.into_values() {
        let (sender, sources) = mpsc::unbounded_channel();
        for tenant in &tenants {
            tenant.sources.set(sender.clone()).expect("one front end serves a tenant");
            tasks.spawn(search(Arc::clone(tenant)));
        }
        tasks.spawn(supervise(tenants, sources, Arc::clone(counts)));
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
            let producer =
                tenant.client.producer(ProducerOptions::default().deadline(SEND_DEADLINE));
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
    filters: BTreeMap<String, Filter>,
}

/// A route as of one moment.
struct Plan {
    source: Arc<Resource>,
    rule: Rule,
    /// The address and the group that have the originals.
    from: (String, String),
    /// The address of the queue, and that for what it cannot take.
    to: (String, Option<String>),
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
            Ok(Some(plan)) => {
                let all = leased.iter().zip(contents);
                join_all(all.map(|(it, content)| self.copy(&plan, &it.message, content))).await
            }
            other => vec![Err(other.err().unwrap_or_else(no_queue)); leased.len()],
        };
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
        let (from, queue, spare) = match &rule {
            Rule::Letters(it) => {
                ((format!("{}.dlq", source.address), letters_group()), it.target(), None)
            }
            Rule::Notifications(it) => {
                ((source.address.clone(), it.group()), it.queue(), it.dead_letter_queue())
            }
        };
        let Ok(address) = tenant.address_of(Sqs, queue) else { return Ok(None) };
        let keys = tenant.client.keys().await?;
        if !Address::parse(&address).is_ok_and(|it| keys.can_seal(&it)) {
            return Ok(None);
        }
        let targets = Vec::from_iter(spare.iter().cloned().chain([queue.to_owned()]));
        tenant.check_targets(source.writer.as_ref(), targets).await?;
        if let Rule::Notifications(subscription) = &rule {
            self.load_filters(&source, subscription).await?;
        }
        let spare = spare.map(|name| tenant.address_of(Sqs, &name)).transpose()?;
        Ok(Some(Plan { source, rule, from, to: (address, spare) }))
    }

    async fn load_filters(&mut self, topic: &Resource, subscription: &Subscription) -> Result<()> {
        self.filters.retain(|id, _| subscription.filters().any(|it| it == id));
        for id in Vec::from_iter(subscription.filters()) {
            if !self.filters.contains_key(id) {
                let (policy, is_of_body) = policy_of(self.tenant, topic, id).await?;
                self.filters
                    .insert(id.clone(), Filter::read(&policy, is_of_body).map_err(error::bad)?);
            }
        }
        Ok(())
    }

    /// Sends the copy of one message. False: the filter of its time does not pass it.
    async fn copy(&self, plan: &Plan, seen: &Seen, content: Content) -> Result<bool> {
        let (address, spare) = &plan.to;
        let copy = match &plan.rule {
            Rule::Letters(redrive) => letter(&plan.source, redrive, (seen, content), address),
            Rule::Notifications(own) => {
                let filter = own.filter_at(content.extras.version.unwrap_or(u64::MAX));
                if filter.is_some_and(|id| !self.filters[id].passes(&content)) {
                    return Ok(false);
                }
                notification((&plan.source, own), (seen, content), address)
            }
        };
        let copy = copy.dedup_key(format!("{} {}", plan.from.1, seen.id));
        let again = spare.as_ref().map(|address| {
            let mut again = copy.clone();
            again.address.clone_from(address);
            again
        });
        match (self.producer.send(copy).await.map_err(Fault::from), again) {
            (Err(fault), Some(again))
                if [error::NO_QUEUE, error::PARAMETER].contains(&fault.kind) =>
            {
                self.producer.send(again).await?;
            }
            (sent, _) => _ = sent?,
        }
        Ok(true)
    }

    /// Ends the lease of an original. Fails if its route has to pause.
    async fn settle(&self, leased: &Leased, copied: Result<bool>) -> Result<()> {
        let (client, receipt) = (&self.tenant.client, &leased.receipt);
        // With any status, the message is settled or another front end has it.
        let (code, _status) = match copied {
            Ok(is_sent) => {
                (if is_sent { "ok" } else { "filtered" }, client.ack_late(receipt).await?)
            }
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
