//! Starts, confirms and stops trials and experiments during a run, and checks that one value is
//! left everywhere.

use std::time::Duration;

use swarmmq_admin::{
    request::AdminRequest,
    settings::{DECLARATIONS, Setting},
    trial::TrialPlan,
};
use swarmmq_protocol::policy::Policy;

use super::Swarm;

fn set(setting: &Setting) -> AdminRequest {
    AdminRequest::SettingSet { name: setting.name().to_owned(), value: setting.value() }
}

impl Swarm {
    /// The requests that give a run the settings of its plan.
    pub(super) fn planned_settings(&self) -> Vec<AdminRequest> {
        self.plan.settings.iter().map(set).collect()
    }

    /// A value with which the time limits of the checkers still hold.
    fn draw_setting(&mut self) -> Setting {
        let is_mild = |name: &str| name.starts_with("placement.") || name == "batch.ack_linger";
        let ends = DECLARATIONS.iter().filter(|it| is_mild(it.name)).filter_map(|it| (it.ends)());
        let mut all: Vec<Setting> = ends.flatten().collect();
        all.extend([
            Setting::WritePause(Duration::from_millis(5)),
            Setting::Policy(Policy::P2cEwma),
            Setting::Samples(1),
            Setting::TraceSample(10),
            Setting::Planner(false),
        ]);
        all.swap_remove(self.chaos.below(all.len() as u64) as usize)
    }

    /// Carries out [`Fault::Tune`](crate::plan::Fault::Tune).
    pub(super) fn tune(&mut self) -> bool {
        let (setting, seed) = (self.draw_setting(), self.chaos.below(u64::MAX));
        let plan = TrialPlan::new(&setting, Duration::from_secs(self.chaos.between(5, 12)), seed);
        let nodes = self.hosts.iter().filter_map(|host| host.node.as_ref());
        let latest =
            nodes.filter_map(|node| Some(node.settings_report().trial?.trial.number)).max();
        let start = |plan| AdminRequest::TrialStart(Box::new(plan));
        let request = match self.chaos.below(10) {
            0..3 => start(plan),
            3..5 => start(TrialPlan { keeps_if_harmless: true, ..plan }),
            5 => start(TrialPlan { window_ms: Some(6_000), duration_ms: 96_000, ..plan }),
            6 => set(&setting),
            _ => AdminRequest::TrialEnd {
                number: latest.unwrap_or(1),
                keeps: self.chaos.chance(500),
            },
        };
        self.instruct(request);
        true
    }

    /// A trial that still runs, or a node that uses another value than its catalog has.
    pub(super) fn unfinished_trial(&self) -> Option<String> {
        self.hosts.iter().filter_map(|host| host.node.as_ref()).find_map(|node| {
            let catalog = &node.shards().last()?.state().catalog;
            let id = node.settings_report().seen_by.0;
            // A node that was removed never learns the outcome, but it must go back all the same.
            let is_member = self
                .leaders()
                .ok()?
                .last()?
                .1
                .state()
                .catalog
                .members
                .nodes
                .keys()
                .any(|it| it.0 == id);
            if let Some(trial) = catalog.running_trial().filter(|_| is_member) {
                return Some(format!("node {id} still has trial {}", trial.number));
            }
            (*node.settings() != catalog.settings())
                .then(|| format!("node {id} still tries a value"))
        })
    }
}
