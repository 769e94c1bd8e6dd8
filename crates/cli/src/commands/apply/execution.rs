//! Runs the steps of a plan until one fails, those of different addresses at the same time.
//!
//! The number of concurrent steps grows with the number that have succeeded. So a short plan runs
//! step by step, and a mistake that all addresses share is found with the first one.

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
};

use futures_util::{StreamExt, stream::FuturesOrdered};
use swarmmq_definitions::{Chain, Step, stages};

use crate::support::{
    output::{Failure, Outcomes, counted, hold_back},
    pipeline::IN_FLIGHT_MAX,
};

/// Steps that have to succeed for each one that runs at a time.
const SUCCESSES_PER_PLACE: usize = 16;

pub(super) const DISCARD_HINT: &str =
    "if these messages are not needed, run `apply` with --discard, and --yes in a script";

/// Runs all `steps` with `run_step`. After a failure it finishes those that are under way, and
/// begins no further one.
pub(super) async fn execute(
    steps: &[Step],
    run_step: impl AsyncFn(&Step) -> Outcomes<()>,
) -> Outcomes<()> {
    let execution = Execution { run_step, done: Cell::new(0), failures: RefCell::default() };
    for chains in stages(steps) {
        execution.run_stage(chains).await;
    }
    execution.conclude(steps.len())
}

struct Execution<'a, Run> {
    run_step: Run,
    /// Steps that have succeeded.
    done: Cell<usize>,
    /// In the order in which they happened.
    failures: RefCell<Vec<(&'a Step, Failure)>>,
}

impl<'a, Run: AsyncFn(&Step) -> Outcomes<()>> Execution<'a, Run> {
    fn has_failed(&self) -> bool {
        !self.failures.borrow().is_empty()
    }

    async fn run_stage(&self, mut chains: Vec<Chain<'a>>) {
        if let [only] = &mut chains[..] {
            return self.run_chain(std::mem::take(only)).await;
        }
        let mut waiting = chains.into_iter();
        let mut running = FuturesOrdered::new();
        loop {
            let places = (self.done.get() / SUCCESSES_PER_PLACE).clamp(1, IN_FLIGHT_MAX);
            for chain in waiting.by_ref().take(places - running.len()) {
                running.push_back(hold_back(self.run_chain(chain)));
            }
            let Some(((), output)) = running.next().await else { return };
            output.print();
        }
    }

    async fn run_chain(&self, chain: Chain<'a>) {
        let mut left = VecDeque::from(chain);
        let mut postponed = 0;
        while !self.has_failed()
            && let Some(step) = left.pop_front()
        {
            let Err(failure) = (self.run_step)(step).await else {
                self.done.update(|done| done + 1);
                postponed = 0;
                continue;
            };
            // A setting may fit only once another one has changed.
            let settings = left.iter().take_while(|later| is_setting(later)).count();
            if is_setting(step) && failure.code == "limit" && postponed < settings {
                left.insert(settings, step);
                postponed += 1;
            } else {
                self.failures.borrow_mut().push((step, failure));
            }
        }
    }

    /// The first failure, with what was done.
    fn conclude(self, step_count: usize) -> Outcomes<()> {
        let failures = self.failures.into_inner();
        let Some(((step, failure), others)) = failures.split_first() else { return Ok(()) };
        let done = self.done.get();
        let count = counted(step_count as u64, "change");
        let why = failure.message.replace("nothing was changed", "that command changed nothing");
        let mut message = format!("made {done} of {count}, then `{step}` failed: {why}");
        if !others.is_empty() {
            message += &format!("; {} failed too", counted(others.len() as u64, "other step"));
        }
        let unknown = done > 0 || failures.iter().any(|(_, failure)| failure.unknown);
        Err(Failure { message, unknown, hint: hint(step, failure), ..failure.clone() })
    }
}

fn is_setting(step: &Step) -> bool {
    matches!(step, Step::Setting(_))
}

fn hint(step: &Step, failure: &Failure) -> String {
    match failure.code {
        "exists" if !matches!(step, Step::Group(..)) => {
            "it was created since the plan was made: run `apply` again"
        }
        "would_discard" => DISCARD_HINT,
        _ => &failure.hint,
    }
    .to_owned()
}

#[cfg(test)]
mod tests {
    use swarmmq_definitions::AddressAction;
    use swarmmq_protocol::id::Address;

    use super::*;

    /// What became of a plan.
    struct Run {
        result: Outcomes<()>,
        begun: usize,
        ended: usize,
        at_once_max: usize,
    }

    /// Runs `count` steps for different addresses, of which that with the number `failing` fails.
    async fn run(count: usize, failing: Option<usize>) -> Run {
        let step = |number| {
            Step::Address(Address::parse(&format!("a{number}")).unwrap(), AddressAction::Remove)
        };
        let steps = Vec::from_iter((0..count).map(step));
        let [begun, ended, at_once_max] = [0_usize; 3].map(Cell::new);
        let result = execute(&steps, async |current: &Step| {
            begun.update(|count| count + 1);
            at_once_max.update(|max| max.max(begun.get() - ended.get()));
            tokio::task::yield_now().await;
            ended.update(|count| count + 1);
            match failing.is_some_and(|number| *current == steps[number]) {
                true => Err(Failure::new(6, "limit", "full; nothing was changed", "")),
                false => Ok(()),
            }
        })
        .await;
        Run { result, begun: begun.get(), ended: ended.get(), at_once_max: at_once_max.get() }
    }

    #[tokio::test]
    async fn a_short_plan_stops_exactly_at_its_first_failure() {
        let Run { result, begun, .. } = run(30, Some(20)).await;

        let expected = "made 20 of 30 changes, then `swarmmq address rm a20` failed: full; \
            that command changed nothing";
        assert_eq!(result.unwrap_err().message, expected);
        assert_eq!(begun, 21);
    }

    #[tokio::test]
    async fn a_long_plan_runs_many_steps_at_a_time_within_the_limit() {
        let Run { result, ended, at_once_max, .. } = run(5000, None).await;

        assert_eq!(result, Ok(()));
        assert_eq!(ended, 5000);
        assert!((IN_FLIGHT_MAX / 2..=IN_FLIGHT_MAX).contains(&at_once_max), "{at_once_max}");
    }

    #[tokio::test]
    async fn after_a_failure_the_steps_under_way_end_and_are_counted() {
        let Run { result, begun, ended, .. } = run(5000, Some(3000)).await;

        assert_eq!(begun, ended);
        assert!(begun <= 3000 + IN_FLIGHT_MAX, "{begun}");
        let failure = result.unwrap_err();
        assert!(failure.message.starts_with(&format!("made {} of", ended - 1)), "{failure:?}");
        assert!(failure.unknown);
    }
}
