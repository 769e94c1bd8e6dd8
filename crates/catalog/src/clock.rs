//! What a step of the cluster's time does to the times that the catalog stores.

use swarmmq_queues::clock::Step;

use crate::{Catalog, expiry::Activity};

impl Catalog {
    /// Moves every time that the catalog stores. A new field with a time must be added here.
    pub fn step_clock(&mut self, step: Step) {
        for controls in self.controls_mut() {
            controls.move_pause(|set_at, until| match step {
                Step::Ahead(step) => step.period(set_at, until),
                Step::Back(step) => step.period(set_at, until),
            });
        }
        for expiry in self.expiring.values_mut() {
            if let Activity::Unused(since) | Activity::Idle(since) = &mut expiry.usage {
                step.stamp(since);
            }
        }
        self.access.ended_keys.values_mut().for_each(|ended_at| step.stamp(ended_at));
        let Step::Back(step) = step else { return };
        step.stamp(&mut self.backup_at);
        self.followed_until.iter_mut().for_each(|until| step.stamp(until));
        self.access.tickets.values_mut().for_each(|ticket| step.deadline(&mut ticket.expires_at));
        self.access.overlaps.values_mut().for_each(|until| step.deadline(until));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use swarmmq_admin::group::Lifetime;
    use swarmmq_protocol::{
        id::{Address, KeyId},
        time::WallTime,
    };
    use swarmmq_queues::{
        clock::{Basis, Doubt},
        state::State,
    };

    use super::*;
    use crate::{access::Ticket, expiry::Expiry};

    #[test]
    fn taking_a_downtime_back_moves_only_the_times_that_were_stored_since() {
        let (hour, month) = (3_600_000, 30 * 86_400_000);
        let stop = WallTime(100 * month);
        let (mut state, mut catalog) = (State::default(), Catalog::default());
        state.time = stop;
        for (name, at) in [(1, stop.0 + hour), (2, stop.0 + month + 2 * hour)] {
            let ticket = Ticket { node: None, expires_at: WallTime(at) };
            catalog.access.tickets.insert([name; 32], ticket);
        }
        let doubt = Doubt { downtime: Duration::from_millis(month), ..Doubt::default() };
        assert!(state.set_clock(WallTime(stop.0 + month), 0, doubt).is_empty());
        assert_eq!(state.deletion_time(), stop);
        let steps = state.set_clock(WallTime(stop.0 + 9), -(month as i64), Doubt::default());
        catalog.step_clock(steps[0]);
        let tickets = catalog.access.tickets.values();
        let left: Vec<u64> = tickets.map(|ticket| ticket.expires_at.0 - stop.0).collect();
        assert_eq!((state.deletion_time().0 - stop.0, left), (9, vec![hour, 2 * hour]));
    }

    #[test]
    fn a_jump_that_counts_ages_only_the_groups_and_keys_from_before_it() {
        let (day, jumped_at) = (86_400_000, 3_000 * 86_400_000);
        let (mut state, mut catalog) = (State::default(), Catalog::default());
        for (name, at) in [(1, jumped_at - 9), (2, jumped_at + 9)] {
            let address = Address::parse(&format!("a{name}")).unwrap();
            let expiry =
                Expiry { lifetime: Lifetime::Temporary, usage: Activity::Idle(WallTime(at)) };
            catalog.expiring.insert((address, None), expiry);
            catalog.access.ended_keys.insert(KeyId(name), WallTime(at));
        }
        state.set_clock(WallTime(jumped_at), 0, Doubt { jump_ms: day as i64, ..Doubt::default() });
        state.pass_time(WallTime(jumped_at + 10));
        let now = WallTime(jumped_at + 10 + day);
        let basis = Basis { guess: None, decisions: 1, counted_ms: day as i64 };
        let counted = Doubt { basis, ..Doubt::default() };
        catalog.step_clock(state.set_clock(now, day as i64, counted)[0]);
        let are_over = catalog.expiring.values().map(|expiry| expiry.is_over(now));
        assert_eq!(Vec::from_iter(are_over), [true, false]);
        let ages = catalog.access.ended_keys.values().map(|ended_at| now.0 - ended_at.0);
        assert_eq!(Vec::from_iter(ages), [day + 19, 1]);
    }
}
