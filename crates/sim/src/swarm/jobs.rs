//! Directs a run with jobs: starts and kills its processes, disturbs the cluster, replaces it by a
//! restored one, and gives the history to the reference model.
//!
//! Not here: what the processes do, which is in `client/jobs`.

use std::{cell::RefCell, collections::BTreeMap, rc::Rc, time::Duration};

use swarmmq_admin::{
    access::AccessRequest, group::GroupRequest, request::AdminRequest, roster::Roster,
};
use swarmmq_catalog::replicas::replica_of;
use swarmmq_protocol::{codec::Field, id::GroupName};
use swarmmq_replica::{log, shard::backup::NewLog};
use swarmmq_seal::{Keys, Rotation};

use super::{Event, Phase, Swarm, queue::Queue, verbs::STEP_PAUSE};
use crate::{
    client::{
        Role,
        actor::Actor,
        jobs::{CONTRACTOR, Ledger, MEMBER, Part, Process, ROOT, backup::Restorable},
        operator::Operator,
    },
    clock::{MILLISECOND, SECOND},
    history::JobTotals,
    plan::{
        Plan,
        jobs::{Feature, Mix},
        verbs::GROUPS,
    },
    rng::{Rng, Stream},
};

/// No run takes longer, unless something is stuck.
const RUN_TIME_MAX: u64 = 180 * SECOND;
/// Most violations of the model that are reported.
const SHOWN_MAX: usize = 3;
/// The processes after the operator.
const LOAD: [Part; 6] =
    [Part::Creator, Part::Creator, Part::Worker, Part::Worker, Part::Scheduler, Part::Contractor];

/// State of the director.
pub(super) struct Director {
    plan: Rc<Plan>,
    mix: Mix,
    ledger: Rc<RefCell<Ledger>>,
    /// The clients after the first operator.
    parts: Vec<Part>,
    /// Number of processes started so far.
    processes: u64,
    /// The producers have the keys from before the revocation.
    has_old_keys: bool,
}

impl Swarm {
    /// Makes this a run with jobs. Returns what the first operator has to create for it.
    pub(super) fn direct_jobs(&mut self, mix: Mix) -> Vec<AdminRequest> {
        let principals =
            [MEMBER, CONTRACTOR].map(|name| (name, vec!["use:*".to_owned()], Vec::new()));
        let mut requests = vec![self.add_principals(principals)];
        let mut keys = self.tenant_keys.clone();
        keys.insert(ROOT, self.keys.clone());
        let mut ledger = Ledger::new(&self.plan, &mix, keys.clone());
        ledger.revocation = Some(self.removal_of_contractor(&requests[0], keys));
        for (planned, groups) in self.plan.addresses.iter().zip(mix.groups) {
            requests.extend(GROUPS[..groups].iter().map(|name| {
                AdminRequest::Group(GroupRequest::Create {
                    address: planned.address.clone(),
                    group: GroupName::parse(name).expect("a good name"),
                    start: None,
                    lifetime: Default::default(),
                })
            }));
        }
        let (name, value) = ("backup.keep_log".to_owned(), "1h".to_owned());
        requests
            .extend(mix.has(Feature::Restore).then_some(AdminRequest::SettingSet { name, value }));
        self.phase = Phase::Verbs;
        self.job_director = Some(Box::new(Director {
            plan: Rc::new(self.plan.clone()),
            mix,
            ledger: Rc::new(RefCell::new(ledger)),
            parts: Vec::new(),
            processes: 0,
            has_old_keys: true,
        }));
        requests
    }

    /// The request for the roster after that of `addition`, and the keys of its principals.
    fn removal_of_contractor(
        &mut self,
        addition: &AdminRequest,
        mut keys: BTreeMap<&'static str, Keys>,
    ) -> (AdminRequest, BTreeMap<&'static str, Keys>) {
        let AdminRequest::Access(AccessRequest::SetRoster { roster, .. }) = addition else {
            unreachable!("principals are added by a roster")
        };
        let base = Roster::from_bytes(roster.clone()).expect("it was encoded here");
        let mut members = base.contents.members.clone();
        members.remove(CONTRACTOR);
        keys.remove(CONTRACTOR);
        let random = &mut |out: &mut [u8]| self.entropy.fill(out);
        let roster =
            self.cluster_keys.master.next_roster(&[&base], members, &Rotation::None, random);
        let roster = roster.expect("the members are valid");
        for own in keys.values_mut() {
            *own = Keys::of_roster(own.keyring(), &roster).expect("a member");
        }
        let (roster, overlap, quotas) = (roster.to_bytes(), Duration::ZERO, Vec::new());
        (AdminRequest::Access(AccessRequest::SetRoster { roster, overlap, quotas }), keys)
    }

    /// One step of the director.
    pub(super) fn step_jobs(&mut self) {
        let mut director = self.job_director.take().expect("the plan has jobs");
        let is_set_up = matches!(&self.clients[0].role, Role::Operator(first) if first.is_done());
        let (is_prepared, began, restorable) = {
            let mut ledger = director.ledger.borrow_mut();
            (ledger.is_prepared, ledger.began, ledger.restorable.take())
        };
        match (began, restorable) {
            (_, Some(restorable)) => self.restore(&mut director, restorable),
            (Some(began), None) => self.disturb_jobs(&mut director, self.at - began),
            (None, None) if is_prepared => self.begin_jobs(&mut director),
            (None, None) => {
                if director.parts.is_empty() && is_set_up && self.missing_replica().is_none() {
                    self.add_processes(&mut director, &[Part::Operator]);
                }
            }
        }
        if director.ledger.borrow().is_audited || self.at > RUN_TIME_MAX {
            self.check_jobs(&director.ledger.borrow());
        }
        self.job_director = Some(director);
        self.after(STEP_PAUSE, Event::CheckPhase);
    }

    fn begin_jobs(&mut self, director: &mut Director) {
        let time = |at| Duration::from_nanos(self.at + at);
        let outage = director.mix.calm_from.map(|calm| time(director.mix.faults_from)..time(calm));
        director.ledger.borrow_mut().history.outages.extend(outage);
        director.ledger.borrow_mut().began = Some(self.at);
        self.add_processes(director, &LOAD);
        for (at, fault) in self.plan.faults.clone() {
            self.after(at, Event::Fault(fault));
        }
    }

    /// * `now`: from the start of the load.
    fn disturb_jobs(&mut self, director: &mut Director, now: u64) {
        let mix = director.mix.clone();
        let is_due = |at: u64| (at..at + STEP_PAUSE).contains(&now);
        if is_due(mix.faults_from) && mix.has(Feature::Downtime) {
            let time = mix.repair_at - now;
            (0..self.hosts.len()).for_each(|host| self.kill_for(host, time));
            let downtime = Duration::from_nanos(self.at)..Duration::from_nanos(self.at + time);
            director.ledger.borrow_mut().history.downtimes.push(downtime);
        }
        if is_due(mix.repair_at) {
            self.repair_cluster();
            (0..self.hosts.len()).for_each(|host| self.start(host));
        }
        let has_new_keys = director.has_old_keys && director.ledger.borrow().revocation.is_none();
        director.has_old_keys &= !has_new_keys;
        for index in 0..director.parts.len() {
            let mut crashes = |it| now < mix.load_until && mix.has(it) && self.chaos.chance(25);
            let restarts = match director.parts[index] {
                Part::Creator => crashes(Feature::CreatorCrash) || has_new_keys,
                Part::Worker => crashes(Feature::WorkerCrash),
                Part::Operator | Part::Auditor | Part::Scheduler | Part::Contractor => false,
            };
            if restarts {
                self.start_process(director, index);
            }
        }
    }

    fn add_processes(&mut self, director: &mut Director, parts: &[Part]) {
        for part in parts {
            director.parts.push(*part);
            self.start_process(director, director.parts.len() - 1);
        }
    }

    /// Starts a process for a part, and kills the previous one.
    fn start_process(&mut self, director: &mut Director, index: usize) {
        director.processes += 1;
        let part = director.parts[index];
        let keys = director.ledger.borrow().keys[part.principal()].clone();
        let addresses = self.plan.addresses.iter().map(|it| it.address.clone()).collect();
        let producer = self.owned_producer(&keys, addresses);
        let rng = Rng::new(self.plan.seed ^ director.processes << 40, Stream::Workload);
        let shared = (director.plan.clone(), director.ledger.clone());
        let actor = Actor::Jobs(Process::new(part, shared, producer, rng));
        let mut servers = self.servers();
        servers.rotate_left(self.workload.below(self.hosts.len() as u64) as usize);
        self.start_actor(1 + index, actor, Some(keys.keyring().clone()), servers);
    }

    /// Replaces all machines and clients. The first node starts from the backup, and the others
    /// join it.
    fn restore(&mut self, director: &mut Director, restorable: Restorable) {
        let (now, moment) = (Duration::from_nanos(self.at), restorable.moment);
        self.note("restore", moment.as_millis() as u64, 0, 0);
        director.ledger.borrow_mut().history.restore(moment, now);
        director.ledger.borrow_mut().history.outages.push(restorable.outage(now));
        let old = std::mem::replace(self, Self::new(self.plan.clone(), false));
        (self.at, self.queue) = (old.at, Queue::default());
        (self.trace, self.faults, self.entropy) = (old.trace, old.faults, old.entropy);
        self.history.violations = old.history.violations;
        self.clients[0].role = Role::Operator(Operator::new(Vec::new()));
        let first = &mut self.hosts[0];
        let config =
            log::Config { segment_bytes: self.plan.segment_bytes, log_id: first.config.log_id() };
        let log = NewLog::new(config, replica_of(first.config.node, first.config.incarnation));
        for batch in restorable.write(log, first.clock.wall(self.at)) {
            first.disk.write(batch);
            first.disk.sync();
        }
        for host in 0..self.hosts.len() {
            self.after(5 * host as u64 * MILLISECOND, Event::Start { host });
        }
        director.parts.clear();
        self.add_processes(director, &[Part::Auditor, Part::Worker, Part::Worker]);
    }

    fn check_jobs(&mut self, ledger: &Ledger) {
        self.phase = Phase::Over;
        for problem in ledger.problems.iter().take(SHOWN_MAX) {
            self.history.violation("requests", problem.clone());
        }
        if ledger.is_audited {
            for violation in swarmmq_model::jobs::check(&ledger.history).iter().take(SHOWN_MAX) {
                self.history.violation("model", violation.to_string());
            }
        } else {
            self.history.violation("liveness", "the run is stuck".to_owned());
        }
        self.history.jobs = Some(JobTotals {
            messages: ledger.history.jobs.len() as u64,
            attempts: ledger.history.attempts.len() as u64,
            situations: ledger.situations.clone().into_iter().collect(),
        });
    }
}
