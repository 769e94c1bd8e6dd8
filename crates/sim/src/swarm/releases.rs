//! Mixes this release with a pretended next one ([`Verb::Upgrade`]), and checks that the way back
//! stays open until the operator has finalized.

use swarmmq_admin::{format::Formats, request::AdminRequest, settings::Setting};
use swarmmq_catalog::event::NEXT_FORMAT_ADDRESS;
use swarmmq_engine::node::Node;

use super::{Event, Swarm, host::Host, verbs::Director};
use crate::{
    clock::MILLISECOND,
    plan::verbs::{NEXT_RELEASE, Verb},
};

/// What the operator installs, and what became of it.
#[derive(Debug, Default)]
pub(super) struct Releases {
    /// Chance that a node keeps the next release at a start, in thousandths. 0: there is none.
    keeps_permille: u64,
    /// Highest data format that a catalog has had.
    format: u8,
    /// A node of the earlier release has run since, perhaps only between two steps.
    has_run_late: bool,
}

impl Swarm {
    /// Takes the next step of the verb, if the run has it.
    pub(super) fn step_releases(&mut self, director: &mut Director) {
        if !director.mix.has(Verb::Upgrade) {
            return;
        }
        let is_over = self.at - director.began >= director.mix.repair_at;
        self.releases.keeps_permille = if is_over { 1000 } else { 300 };
        // A node that is down during the last step may return with the earlier release.
        let is_upgraded = |host: &Host| {
            let cluster = host.node.as_ref().and_then(|node| node.shards().last());
            let members = cluster.map(|cluster| &cluster.state().catalog.members);
            members.is_some_and(|members| members.behind(NEXT_RELEASE.newest).is_none())
        };
        let is_open = self.releases.format < NEXT_RELEASE.newest && !is_over;
        if is_open && self.hosts.iter().all(is_upgraded) && self.chaos.chance(700) {
            let (host, pause) = (director.chosen, self.chaos.between(300, 2500) * MILLISECOND);
            self.die(host);
            self.after(pause, Event::Start { host });
            // The administrator's own attempts seldom fall into that pause.
            let setting = Setting::Format(NEXT_RELEASE.newest);
            let (name, value) = (setting.name().to_owned(), setting.value());
            self.instruct(AdminRequest::SettingSet { name, value });
        }
        if std::mem::take(&mut self.releases.has_run_late) {
            director.observed.reach("an earlier release ran after the upgrade was final");
        }
        for host in 0..self.hosts.len() {
            if self.hosts[host].config.formats == NEXT_RELEASE || !self.hosts[host].is_up() {
                continue;
            }
            // The rollout continues amid the faults. Without it, few runs come to its last step.
            let has_begun = self.at - director.began >= director.mix.faults_from;
            if is_over || has_begun && is_open && self.chaos.chance(100) {
                self.die(host);
                self.start(host);
            }
        }
    }

    /// Chooses the release that a host starts with. An earlier one refuses a disk of a later
    /// format.
    pub(super) fn install_release(&mut self, host: usize) {
        if self.releases.keeps_permille > 0 {
            let state = &self.hosts[host];
            let may_go_back = state.config.formats == NEXT_RELEASE
                && Formats::THIS_BUILD.include(state.disk_format);
            let goes_back = may_go_back && !self.chaos.chance(self.releases.keeps_permille);
            self.hosts[host].config.formats =
                if goes_back { Formats::THIS_BUILD } else { NEXT_RELEASE };
        }
    }

    /// Checks that no state is in a format that the cluster or the node's build does not have.
    pub(super) fn check_formats(&mut self, host: usize, node: &Node) {
        if self.releases.keeps_permille == 0 {
            return;
        }
        let cluster = node.shards().last().expect("the cluster shard");
        self.releases.format = self.releases.format.max(cluster.state().catalog.members.format);
        self.releases.has_run_late |= self.hosts[host].config.formats.newest < self.releases.format;
        if cluster.state().catalog.addresses.contains_key(NEXT_FORMAT_ADDRESS)
            && cluster.state().format < NEXT_RELEASE.newest
        {
            let what = format!("node {} has an event of the next data format too early", host + 1);
            self.history.violation("formats", what);
        }
        let allowed = self.releases.format.min(self.hosts[host].config.formats.newest);
        if let Some(shard) = node.shards().iter().find(|shard| shard.state().format > allowed) {
            let (shard, format) = (shard.id().0, shard.state().format);
            let what = format!("node {} has shard {shard} in data format {format}", host + 1);
            self.history.violation("formats", what);
        }
    }
}
