//! The latest trial or experiment, and the previous value of each setting.
//!
//! Invariant: while a trial runs, nothing else changes its setting. So its end leaves either the
//! old value or the new one. Values are compared as the texts of their entries, so that releases
//! with other settings or defaults get the same state.

use swarmmq_admin::{
    settings::{ClusterSettings, Revert},
    trial::{Trial, TrialEnd, TrialPlan},
};
use swarmmq_codec::variants;
use swarmmq_protocol::{error::Code, id::NodeId, time::WallTime};
use swarmmq_queues::outcome::Outcome;

use crate::Catalog;

variants! {
    /// A step of a trial. Each can be applied twice.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum TrialEvent {
        /// An operator has started one.
        Started {
            /// What is tried.
            plan: TrialPlan,
            /// See [`Trial::nodes`].
            nodes: Vec<NodeId>,
            /// The old value, unless an entry has set one.
            default: String,
            /// Whether the catalog holds the new value meanwhile: [`Revert::ByEntry`].
            is_by_entry: bool,
        } = 1,
        /// The next stage or window begins.
        Advanced {
            /// [`Trial::number`], and the new step.
            to: (u64, u32),
            /// The result of the pair of windows that has ended.
            ratio_permille: Option<u32>,
        } = 2,
        /// It is over.
        Ended {
            /// [`Trial::number`].
            number: u64,
            /// Its setting.
            name: String,
            /// The outcome.
            end: TrialEnd,
        } = 3,
    }
}

impl TrialEvent {
    /// The event that starts `plan`.
    pub fn started(plan: TrialPlan, nodes: Vec<NodeId>, revert: Revert) -> Self {
        let default = ClusterSettings::default().value(&plan.name).unwrap_or_default();
        Self::Started { plan, nodes, default, is_by_entry: revert == Revert::ByEntry }
    }
}

impl Catalog {
    /// The trial or experiment that has not ended.
    pub fn running_trial(&self) -> Option<&Trial> {
        self.trial.as_ref().filter(|trial| trial.end.is_none())
    }

    /// Changes a setting for good, and remembers its previous value.
    pub(crate) fn change_setting(&mut self, name: &str, value: &str) -> Outcome {
        if self.running_trial().is_some_and(|trial| trial.plan.name == name) {
            return Outcome::Refused(Code::Exists);
        }
        let old = self.settings_set.get(name).cloned();
        let outcome = self.set_text(name, value);
        if self.settings_set.get(name) != old.as_ref() {
            self.remember(name, old);
        }
        outcome
    }

    /// Notes that the setting `name` had the value `old` until now. `None`: its default.
    pub(crate) fn remember(&mut self, name: &str, old: Option<String>) {
        // What a cluster is created with is no change that could be undone.
        if !self.members.nodes.is_empty() {
            self.previous.retain(|(known, _)| known != name);
            self.previous.push((name.to_owned(), old));
            self.is_trial_latest = false;
        }
    }

    pub(crate) fn apply_trial(&mut self, time: WallTime, event: &TrialEvent) -> Outcome {
        match event {
            TrialEvent::Started { plan, nodes, default, is_by_entry } => {
                self.start_trial(time, (plan, nodes), default, *is_by_entry)
            }
            TrialEvent::Advanced { to: (number, step), ratio_permille } => {
                let is_next = |it: &&mut Trial| {
                    it.end.is_none() && it.number == *number && step.checked_sub(1) == Some(it.step)
                };
                let Some(trial) = self.trial.as_mut().filter(is_next) else { return Outcome::Done };
                (trial.step, trial.step_ms) = (*step, time);
                trial.ratios_permille.extend(ratio_permille);
                Outcome::Done
            }
            TrialEvent::Ended { number, end, .. } => self.end_trial(*number, end),
        }
    }

    fn start_trial(
        &mut self,
        time: WallTime,
        (plan, nodes): (&TrialPlan, &[NodeId]),
        default: &str,
        is_by_entry: bool,
    ) -> Outcome {
        if self.trial.as_ref().is_some_and(|latest| latest.plan == *plan) {
            return Outcome::Done;
        }
        if self.running_trial().is_some() {
            return Outcome::Refused(Code::Exists);
        }
        let old = self.settings_set.get(&plan.name).map_or(default, String::as_str).to_owned();
        if is_by_entry {
            self.set_text(&plan.name, &plan.value);
        }
        self.trial = Some(Trial {
            number: self.trial.as_ref().map_or(0, |latest| latest.number) + 1,
            plan: plan.clone(),
            old,
            nodes: nodes.to_vec(),
            started_ms: time,
            step: 0,
            step_ms: time,
            ratios_permille: Vec::new(),
            end: None,
        });
        Outcome::Done
    }

    fn end_trial(&mut self, number: u64, end: &TrialEnd) -> Outcome {
        let Some(trial) = self.trial.as_mut().filter(|trial| trial.number == number) else {
            return Outcome::Refused(Code::Exists);
        };
        match &trial.end {
            Some(first) if first.is_kept == end.is_kept => return Outcome::Done,
            Some(_) => return Outcome::Refused(Code::Exists),
            None => trial.end = Some(end.clone()),
        }
        let (TrialPlan { name, value, .. }, old) = (trial.plan.clone(), trial.old.clone());
        self.is_trial_latest = true;
        if end.is_kept && value != old {
            self.set_text(&name, &value);
            self.remember(&name, Some(old));
        } else if self.settings_set.get(&name) == Some(&value) {
            self.set_text(&name, &old);
        }
        Outcome::Done
    }

    /// Takes back a running trial without a trace, for a cluster that begins with a backup.
    pub fn forget_trials(&mut self) {
        if let Some(trial) = self.trial.take().filter(|it| it.end.is_none() && it.is_by_entry()) {
            self.set_text(&trial.plan.name, &trial.old);
        }
        (self.previous, self.is_trial_latest) = (Vec::new(), false);
    }
}
