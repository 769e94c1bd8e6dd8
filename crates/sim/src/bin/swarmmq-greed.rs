//! `cargo x greed`: lets a greedy principal attack simulated nodes. It is a program of its own,
//! because its allocator counts every byte, which would slow all other runs.

#![expect(clippy::print_stdout, reason = "a command line tool answers on standard output")]

use std::{collections::BTreeMap, process::ExitCode, sync::LazyLock, time::Duration};

use rustix::time::{ClockId, clock_gettime};
use swarmmq_protocol::split_mix::mix;
use swarmmq_sim::run::{Meter, Outcome, run_greed};

const USAGE: &str = "\
usage: greed [--seeds N] [--seed S]

  --seeds N    run N seeds (default 100; 1 if --seed is given alone)
  --seed S     the first seed (default 1)
";

/// Most processor time of one tick, in which a node gets up to 64 frames of the principal. It is
/// that of 500,000 insertions into maps, so that a slow machine has the same verdicts.
static TICK_TIME_MAX: LazyLock<Duration> = LazyLock::new(|| {
    let began = (METER.time)();
    for _ in 0..5 {
        let mut map = BTreeMap::new();
        (0..100_000).for_each(|number| _ = map.insert(mix(number), number));
        std::hint::black_box(map);
    }
    (METER.time)() - began
});

const METER: Meter = Meter {
    allocated: |work| {
        let counted = allocation_counter::measure(work);
        (counted.bytes_current, counted.bytes_max)
    },
    time: || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default(),
};

fn longest_tick(outcome: &Outcome) -> Duration {
    outcome.extremes.ticks.iter().map(|(_, time)| *time).max().unwrap_or_default()
}

/// Runs a seed, and prints it if it fails. Returns whether it has passed.
fn check(seed: u64) -> (bool, Outcome) {
    let mut outcome = run_greed(seed, METER);
    if longest_tick(&outcome) > *TICK_TIME_MAX {
        // The same steps again. What the machine has added to one run is not in both.
        let again = run_greed(seed, METER).extremes.ticks;
        outcome
            .extremes
            .ticks
            .iter_mut()
            .zip(again)
            .for_each(|(it, other)| it.1 = other.1.min(it.1));
    }
    let is_good = outcome.violations.is_empty() && longest_tick(&outcome) <= *TICK_TIME_MAX;
    if !is_good {
        let mut lines = vec![format!("FAILED: cargo x greed --seed {seed}")];
        lines.extend(outcome.violations.iter().map(|it| format!("{}: {}", it.checker, it.what)));
        let ticks = outcome.extremes.ticks.iter();
        lines.extend(ticks.map(|(attack, time)| format!("longest tick {time:.0?}: {attack}")));
        println!("{}", lines.join("\n  "));
    }
    (is_good, outcome)
}

fn main() -> ExitCode {
    let words = Vec::from_iter(std::env::args().skip(1));
    let numbers = match Vec::from_iter(words.iter().map(String::as_str))[..] {
        [] => ["1", "100"],
        ["--seed", first] => [first, "1"],
        ["--seeds", count] => ["1", count],
        ["--seed", first, "--seeds", count] | ["--seeds", count, "--seed", first] => [first, count],
        _ => ["", ""],
    };
    let [Ok(first), Ok(count @ 1..)] = numbers.map(str::parse::<u32>) else {
        eprint!("{USAGE}");
        return ExitCode::from(2);
    };
    let jobs = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let seeds = std::sync::Mutex::new(u64::from(first)..u64::from(first) + u64::from(count));
    let next = || seeds.lock().expect("no thread panics with the lock").next();
    let results: Vec<(bool, Outcome)> = std::thread::scope(|scope| {
        let work = || Vec::from_iter(std::iter::from_fn(next).map(check));
        let threads = Vec::from_iter((0..jobs).map(|_| scope.spawn(work)));
        threads
            .into_iter()
            .flat_map(|thread| thread.join().expect("a run catches panics"))
            .collect()
    });
    let outcomes = results.iter().map(|(_, outcome)| outcome);
    println!(
        "{} greedy frames beside {} honest messages; the fullest node had {} % of its memory, and \
         the longest tick took {:.0?} of {:.0?}",
        outcomes.clone().map(|it| it.extremes.frames).sum::<u64>(),
        outcomes.clone().map(|it| it.sent).sum::<u64>(),
        outcomes.clone().map(|it| it.extremes.memory_percent).max().unwrap_or(0),
        outcomes.map(longest_tick).max().unwrap_or_default(),
        *TICK_TIME_MAX,
    );
    let failed = results.iter().filter(|(is_good, _)| !is_good).count();
    println!("{} passed, {failed} failed", results.len() - failed);
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
