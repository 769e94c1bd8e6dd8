//! `cargo x sim`: runs seeds, scenarios and the search for planted bugs, and reports results and
//! speed.

#![expect(clippy::print_stdout, reason = "a command line tool answers on standard output")]

use std::{
    collections::BTreeMap,
    process::{Command, ExitCode},
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use swarmmq_admin::trial::Verdict;
use swarmmq_engine::node::bug::{self, Bug, Bugs};
use swarmmq_protocol::limits::NODES_MAX;
use swarmmq_sim::{
    plan::{
        Fault, Plan,
        directions::{Directions, LINK_SETS},
        jobs::Feature,
        verbs::Verb,
    },
    run::{
        BUG_SEEDS_MAX, Outcome, find_bug, run, run_mask,
        verdicts::{self, Truth},
    },
    scenario,
};

const USAGE: &str = "\
usage: sim [--seeds N] [--seed S] [--jobs J] [--bug NAME] [--standard|--busy] [--trace]
       sim --verbs [--seeds N] [--seed S] [--with VERB] [--without VERBS] [--bug NAME] [--trace]
       sim --job-features [--seeds N] [--seed S] [--leave-out FEATURES] [--bug NAME] [--trace]
       sim --survival|--verdicts [--seeds N] [--seed S] [--bug NAME] [--trace]
       sim --scenario WORDS [--trace]
       sim --planted WORDS
       sim --nodes N [--seed S]
       sim --masks [--mask M] [--settled] [--jobs J]
       sim --masks --one-way [--mask M | [--seed S] [--every N]] [--settled] [--jobs J]

  --seeds N    run N seeds (default 100; 1 if --seed is given alone), every scenario, and hunt every planted bug
  --seed S     the first seed (default 1); alone: run exactly this one
  --jobs J     seeds at a time (default: the number of processors)
  --bug NAME   plant this bug in every seed; the run then should fail
  --standard   only the standard mix, for comparable speeds: 5 nodes, 16 shards, 50 messages a second, faults on
  --busy       only a calm network with producers and consumers, for counting instructions
  --verbs      only the short runs that the reference model checks
  --job-features  only the short runs with follow-ups, records, steps, batches, schedules and restores
  --leave-out F   switch off these of their features, separated by commas
  --survival   only the runs that try out what `status` and `node ok-to-stop` say
  --verdicts   only the comparison of trials with what their values do; a seed has eight
  --with V     only the seeds that have this verb
  --without V  switch off these verbs, separated by commas, to see which ones a failure needs
  --trace      print every step; for a single seed or scenario
  --scenario W only the scenarios whose name contains these words
  --planted W  only the search for the planted bugs whose name contains one of these words, separated by commas
  --nodes N    only one calm run of 3 to 64 nodes with 64 shards; prints its traffic and the balance of leaders
  --masks      cut every set of links of five nodes; only clients with a majority may be served
  --settled    first let leaders move to their preferred nodes, and count shards that change their leader
  --mask M     only this one: bit by bit which pairs keep their link, 1-2, 1-3, .. 4-5
  --one-way    links may pass one way only: one set of each of the 9,608 classes that differ in more than the
               node numbers; the seed selects it. A mask has 20 bits then: from the lower to the higher node, 1-2, 1-3, .. 4-5, and back
  --every N    only every Nth class
";

/// Number of runs with verbs from which every situation must have been reached.
const SITUATIONS_FROM: u64 = 500;

/// The same for runs with jobs, and for those that try out `status`.
const CLAIMS_FROM: u64 = 100;

/// Parsed command line.
#[derive(Default)]
struct Options {
    first: u64,
    count: u64,
    single: bool,
    jobs: usize,
    bug: Option<Bug>,
    standard: bool,
    busy: bool,
    trace: bool,
    /// Words in the names of the scenarios to run; nothing else runs then.
    scenario: Option<String>,
    /// Words in the names of the planted bugs to search for; nothing else runs then.
    planted: Option<String>,
    /// Verbs to draw from; only runs with verbs take place then.
    verbs: Option<Vec<Verb>>,
    /// A verb that each of those runs must have.
    with: Option<Verb>,
    /// Features that no run with jobs has.
    left_out: Vec<Feature>,
    /// Size of a cluster to measure; nothing else runs then.
    nodes: Option<usize>,
    /// A check that replaces all others.
    only: Option<fn(&Options, &mut Score)>,
    masks: bool,
    settled: bool,
    one_way: bool,
    every: usize,
    mask: Option<Directions>,
}

fn main() -> ExitCode {
    let options = match parse(std::env::args().skip(1)) {
        Ok(options) => options,
        Err(what) => {
            eprint!("{what}\n\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    // A panic of the code under test is reported as a violation, with seed and last steps. Only a
    // traced run also prints the panic message with its place.
    if !options.trace {
        std::panic::set_hook(Box::new(|_| {}));
    }
    let began = Instant::now();
    if options.masks {
        return masks(&options);
    }
    if let Some(nodes) = options.nodes {
        return sized(nodes, &options);
    }
    let mut score = Score::default();
    if options.scenario.is_some() || options.planted.is_some() {
        options.scenario.iter().for_each(|words| scenarios(words, &options, &mut score));
        options.planted.iter().for_each(|words| find_bugs(words, options.jobs, &mut score));
        println!("{} passed, {} failed", score.passed, score.failed);
        let is_good = score.passed > 0 && score.failed == 0;
        return if is_good { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    }
    if options.only.is_some() || options.verbs.is_some() {
        options.only.iter().for_each(|check| check(&options, &mut score));
        options.verbs.iter().for_each(|it| with_verbs(it, options.count, &options, &mut score));
        println!("{} passed, {} failed", score.passed, score.failed);
        return if score.failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    }
    seeds(&options, &mut score);
    if !options.single && options.bug.is_none() && !options.standard && !options.busy {
        repeat(&options, &mut score);
        with_verbs(Verb::ALL, options.count * 4, &options, &mut score);
        scenarios("", &options, &mut score);
        find_bugs("", options.jobs, &mut score);
    }
    score.print(began.elapsed());
    println!("{} passed, {} failed", score.passed, score.failed);
    if score.failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn parse(mut arguments: impl Iterator<Item = String>) -> Result<Options, String> {
    let jobs = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let mut it = Options { jobs, every: 1, ..Options::default() };
    let (mut seed, mut seeds, mut mask) = (None, None, None);
    while let Some(argument) = arguments.next() {
        let mut word = || arguments.next().ok_or_else(|| format!("{argument} needs a value"));
        let mut number = || -> Result<u64, String> {
            let value = word()?;
            value.parse().map_err(|_| format!("{value:?} is no number"))
        };
        match argument.as_str() {
            "--seed" => seed = Some(number()?),
            "--seeds" => seeds = Some(number()?),
            "--jobs" => it.jobs = (number()? as usize).max(1),
            "--bug" => it.bug = Some(named_bug(&word()?)?),
            "--scenario" => it.scenario = Some(word()?),
            "--planted" => it.planted = Some(word()?),
            "--verbs" => _ = it.verbs.get_or_insert(Verb::ALL.to_vec()),
            "--with" => it.with = Some(verb(&word()?)?),
            "--without" => it.verbs = Some(without(&word()?)?),
            "--job-features" => it.only = Some(with_jobs),
            "--leave-out" => {
                it.left_out = word()?.split(',').map(feature).collect::<Result<_, _>>()?;
                it.only = Some(with_jobs);
            }
            "--survival" => it.only = Some(survival),
            "--verdicts" => it.only = Some(trials),
            "--standard" => it.standard = true,
            "--busy" => it.busy = true,
            "--trace" => it.trace = true,
            "--nodes" => match number()? as usize {
                count @ 3..=NODES_MAX => it.nodes = Some(count),
                count => return Err(format!("{count} nodes are not 3 to {NODES_MAX}")),
            },
            "--masks" => it.masks = true,
            "--settled" => it.settled = true,
            "--mask" => (it.masks, mask) = (true, Some(number()?)),
            "--one-way" => (it.masks, it.one_way) = (true, true),
            "--every" => it.every = (number()? as usize).max(1),
            other => return Err(format!("unknown argument {other:?}")),
        }
    }
    it.single = seeds.is_none() && seed.is_some();
    if it.trace && !it.single && it.scenario.is_none() {
        return Err("--trace goes with --seed S alone, or with --scenario".to_owned());
    }
    (it.first, it.count) = (seed.unwrap_or(1), seeds.unwrap_or(if it.single { 1 } else { 100 }));
    let known = if it.one_way { Directions::new } else { Directions::of_links };
    let mask = mask.map(|number| known(number).ok_or_else(|| format!("there is no mask {number}")));
    Ok(Options { mask: mask.transpose()?, ..it })
}

fn named_bug(name: &str) -> Result<Bug, String> {
    let names = || bug::ALL.iter().map(|bug| format!("{bug:?}")).collect::<Vec<_>>().join(", ");
    let known = bug::ALL.iter().find(|bug| format!("{bug:?}") == name);
    known.copied().ok_or_else(|| format!("no bug {name:?}; there are {}", names()))
}

/// Measures a cluster of `nodes` nodes, under all checkers.
fn sized(nodes: usize, options: &Options) -> ExitCode {
    let Outcome { costs, violations, .. } = run(Plan::sized(options.first, nodes), false);
    if let Some(first) = violations.first() {
        println!("{} violations, the first by {}: {}", violations.len(), first.checker, first.what);
        return ExitCode::FAILURE;
    }
    let (mean, busiest) = costs.bytes_per_second();
    println!(
        "{nodes} nodes: all replicas after {:.1} s; a node sends {} kB/s, the busiest {}; {} % is \
         gossip; most shards led by one: {}",
        Duration::from_nanos(costs.setup_ns).as_secs_f64(),
        mean / 1000,
        busiest / 1000,
        costs.gossip_percent(),
        costs.leads_max.map_or("unknown".to_owned(), |leads| leads.to_string()),
    );
    ExitCode::SUCCESS
}

fn verb(name: &str) -> Result<Verb, String> {
    let found = Verb::ALL.iter().copied().find(|verb| format!("{verb:?}") == name);
    found.ok_or_else(|| format!("no verb {name:?}; there are {:?}", Verb::ALL))
}

fn feature(name: &str) -> Result<Feature, String> {
    let found = Feature::all().into_iter().find(|feature| format!("{feature:?}") == name);
    found.ok_or_else(|| format!("no feature {name:?}; there are {:?}", Feature::all()))
}

/// All verbs but those in `names`.
fn without(names: &str) -> Result<Vec<Verb>, String> {
    let mut verbs = Verb::ALL.to_vec();
    for name in names.split(',') {
        let unwanted = verb(name)?;
        verbs.retain(|verb| *verb != unwanted);
    }
    Ok(verbs)
}

/// Totals over all runs.
#[derive(Default)]
struct Score {
    passed: u64,
    failed: u64,
    messages: u64,
    deliveries: u64,
    boots: u64,
    torn: u64,
    refused_logs: u64,
    damaged: u64,
    replays: u64,
    compared: swarmmq_sim::run::Compared,
    faults: BTreeMap<Fault, u64>,
    margins: BTreeMap<&'static str, u64>,
    virtual_seconds: f64,
    /// Of all steps of all seeds. A change that only renames or moves code leaves it as it is.
    trace_hash: u64,
    /// Processor time of the runs that count for the speed.
    busy: Duration,
}

impl Score {
    fn count(&mut self, outcome: &Outcome) {
        self.messages += outcome.sent;
        self.deliveries += outcome.delivered;
        self.boots += outcome.boots;
        self.torn += outcome.torn;
        self.refused_logs += outcome.refused_logs;
        self.damaged += outcome.damaged;
        self.replays += outcome.replays;
        self.compared.events += outcome.compared.events;
        self.compared.moments += outcome.compared.moments;
        self.compared.route_steps += outcome.compared.route_steps;
        for (fault, count) in &outcome.faults {
            *self.faults.entry(*fault).or_default() += count;
        }
        for (checker, longest) in &outcome.margins {
            let of_all = self.margins.entry(checker).or_default();
            *of_all = (*longest).max(*of_all);
        }
        self.virtual_seconds += outcome.seconds;
        self.trace_hash = self.trace_hash.rotate_left(1) ^ outcome.trace_hash;
    }

    fn verdict(&mut self, good: bool) {
        if good { self.passed += 1 } else { self.failed += 1 }
    }

    fn print(&self, elapsed: Duration) {
        let faults: u64 = self.faults.values().sum();
        println!(
            "{} messages, {} deliveries, {} starts ({} with a torn batch, {} with records lost to corruption, {} refused as corrupt), {} replays compared",
            self.messages,
            self.deliveries,
            self.boots,
            self.torn,
            self.damaged,
            self.refused_logs,
            self.replays
        );
        println!(
            "history: {} events in causal order, {} past views and {} routing steps compared",
            self.compared.events, self.compared.moments, self.compared.route_steps
        );
        let kinds: Vec<String> =
            self.faults.iter().map(|(fault, count)| format!("{} {count}", fault.text())).collect();
        println!("{faults} faults: {}", kinds.join(", "));
        let longest = |checker: &str| self.margins.get(checker).copied().unwrap_or(0);
        let ms = |checker| longest(checker) / 1_000_000;
        println!(
            "longest unexcused error: paths {} ms, link state {} ms, false deaths {} ms; most unexplained path changes in a minute: {}",
            ms("paths"),
            ms("link_state"),
            ms("false_deaths"),
            longest("changes")
        );
        println!(
            "{:.0} virtual seconds in {:.1} s of one core ({:.1} s of time): {:.0} x real time per core",
            self.virtual_seconds,
            self.busy.as_secs_f64(),
            elapsed.as_secs_f64(),
            self.virtual_seconds / self.busy.as_secs_f64().max(0.001)
        );
        println!("trace hash of all seeds: {:016x}", self.trace_hash);
    }
}

/// Runs `task` for every number below `count`, with `jobs` threads. Returns the results in order.
fn spread<T: Send>(count: u64, jobs: usize, task: impl Fn(u64) -> T + Sync) -> Vec<T> {
    let next = AtomicU64::new(0);
    let mut results: Vec<(u64, T)> = std::thread::scope(|scope| {
        let work = || {
            let mut done = Vec::new();
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= count {
                    return done;
                }
                done.push((number, task(number)));
            }
        };
        let threads: Vec<_> = (0..jobs).map(|_| scope.spawn(work)).collect();
        threads
            .into_iter()
            .flat_map(|thread| thread.join().expect("a run panicked; it said why above"))
            .collect()
    });
    results.sort_by_key(|(number, _)| *number);
    results.into_iter().map(|(_, result)| result).collect()
}

/// Processor time that this process has used, so that a busy machine does not make the simulator
/// look slow. Where it cannot be read, the elapsed time.
fn processor_time(began: Instant) -> Duration {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // The fields after the name in parentheses: user and system time are fields 14 and 15, in
    // hundredths of a second.
    let fields: Vec<u64> = stat
        .rsplit(')')
        .next()
        .map(|rest| {
            rest.split_whitespace()
                .skip(11)
                .take(2)
                .filter_map(|field| field.parse().ok())
                .collect()
        })
        .unwrap_or_default();
    match fields.as_slice() {
        [user, system] => Duration::from_millis((user + system) * 10),
        _ => began.elapsed(),
    }
}

fn seeds(options: &Options, score: &mut Score) {
    let bugs = options.bug.map_or(Bugs::NONE, Bugs::only);
    let began = Instant::now();
    let before = processor_time(began);
    let outcomes = spread(options.count, options.jobs, |number| {
        let seed = options.first + number;
        let plan = match options.bug {
            Some(bug) if !options.standard => scenario::plan_for_bug(bug, seed),
            _ if options.standard => Plan::standard(seed, bugs),
            _ if options.busy => Plan::counted(seed),
            _ => Plan::new(seed, bugs),
        };
        run(plan, options.trace)
    });
    score.busy = processor_time(began) - before;
    for outcome in &outcomes {
        score.count(outcome);
        score.verdict(outcome.violations.is_empty());
        if options.trace {
            outcome.lines.iter().for_each(|line| println!("{line}"));
        }
        if !outcome.violations.is_empty() {
            let again = format!("--seed {}", outcome.seed);
            report(&format!("seed {}", outcome.seed), &again, outcome, options.trace);
        }
    }
}

/// Runs `count` seeds with verbs. A search that never reaches a situation says nothing about it, so
/// that fails too.
fn with_verbs(verbs: &[Verb], count: u64, options: &Options, score: &mut Score) {
    let plan = |seed| Plan::with_verbs(seed, options.bug.map_or(Bugs::NONE, Bugs::only), verbs);
    let began = Instant::now();
    let before = processor_time(began);
    let with = options.with.filter(|verb| verbs.contains(verb));
    let has_verb =
        |seed: &u64| with.is_none_or(|it| plan(*seed).mix.is_some_and(|mix| mix.has(it)));
    // Some verbs never occur without another.
    let candidates = (options.first..).take(1000 * count as usize);
    let seeds: Vec<u64> = candidates.filter(has_verb).take(count as usize).collect();
    let count = seeds.len() as u64;
    let outcomes = spread(count, options.jobs, |n| run(plan(seeds[n as usize]), options.trace));
    let mut situations: BTreeMap<&str, u64> = BTreeMap::new();
    for outcome in &outcomes {
        score.verdict(outcome.violations.is_empty());
        for (situation, times) in &outcome.situations {
            *situations.entry(situation).or_default() += u64::from(*times > 0);
        }
        if options.trace {
            outcome.lines.iter().for_each(|line| println!("{line}"));
        }
        if !outcome.violations.is_empty() {
            let Plan { seed, hosts, shards, addresses, faults, mix, .. } = plan(outcome.seed);
            let again = format!("--verbs --seed {seed}");
            report(&format!("seed {seed} with verbs"), &again, outcome, options.trace);
            println!("  {} nodes, {shards} shards, {mix:?}", hosts.len());
            println!("  {addresses:?}\n  faults: {faults:?}");
        }
    }
    println!(
        "{count} runs with verbs: {} messages and {} deliveries in {:.1} s of one core",
        outcomes.iter().map(|outcome| outcome.sent).sum::<u64>(),
        outcomes.iter().map(|outcome| outcome.delivered).sum::<u64>(),
        (processor_time(began) - before).as_secs_f64()
    );
    if with.is_some() {
        situations.iter().for_each(|(situation, runs)| println!("  {situation}: {runs} runs"));
    } else if count >= SITUATIONS_FROM && verbs == Verb::ALL {
        for (situation, runs) in situations {
            println!(
                "  {situation}: {}",
                if runs > 0 { format!("{runs} runs") } else { "NEVER".into() }
            );
            score.verdict(runs > 0);
        }
    }
}

/// Runs seeds with jobs. Each situation must occur.
fn with_jobs(options: &Options, score: &mut Score) {
    let mut allowed = Feature::all();
    allowed.retain(|feature| !options.left_out.contains(feature));
    let bugs = options.bug.map_or(Bugs::NONE, Bugs::only);
    let plan = |seed| Plan::with_job_features(seed, bugs, &allowed);
    let began = Instant::now();
    let before = processor_time(began);
    let outcomes =
        spread(options.count, options.jobs, |n| run(plan(options.first + n), options.trace));
    let mut situations: BTreeMap<&str, u64> = BTreeMap::new();
    for outcome in &outcomes {
        score.verdict(outcome.violations.is_empty());
        for (situation, times) in &outcome.situations {
            *situations.entry(situation).or_default() += u64::from(*times > 0);
        }
        outcome.lines.iter().filter(|_| options.trace).for_each(|line| println!("{line}"));
        if !outcome.violations.is_empty() {
            let Plan { seed, hosts, shards, faults, jobs, .. } = plan(outcome.seed);
            let again = format!("--job-features --seed {seed}");
            report(&format!("seed {seed} with jobs"), &again, outcome, options.trace);
            println!("  {} nodes, {shards} shards, {jobs:?}\n  faults: {faults:?}", hosts.len());
        }
    }
    println!(
        "{} runs with jobs: {} messages and {} attempts in {:.1} s of one core",
        options.count,
        outcomes.iter().map(|outcome| outcome.sent).sum::<u64>(),
        outcomes.iter().map(|outcome| outcome.delivered).sum::<u64>(),
        (processor_time(began) - before).as_secs_f64()
    );
    for (situation, runs) in situations.into_iter().filter(|_| !options.single) {
        println!("  {situation}: {runs} runs");
        if options.count >= CLAIMS_FROM && options.left_out.is_empty() {
            score.verdict(runs > 0);
        }
    }
}

/// Tries out what `status` says. Each kind of claim and advice must occur.
fn survival(options: &Options, score: &mut Score) {
    let plan = |seed| Plan::survival(seed, options.bug.map_or(Bugs::NONE, Bugs::only));
    let task = |number| run(plan(options.first + number), options.trace);
    let mut situations: BTreeMap<&str, u64> = BTreeMap::new();
    for outcome in spread(options.count, options.jobs, task) {
        score.verdict(outcome.violations.is_empty());
        outcome.situations.iter().for_each(|(it, n)| *situations.entry(it).or_default() += n);
        outcome.lines.iter().filter(|_| options.trace).for_each(|line| println!("{line}"));
        if !outcome.violations.is_empty() {
            let again = format!("--survival --seed {}", outcome.seed);
            report(&format!("seed {}", outcome.seed), &again, &outcome, options.trace);
        }
    }
    for (situation, times) in situations.into_iter().filter(|_| options.count >= CLAIMS_FROM) {
        println!("  {situation}: {times} times");
        score.verdict(times > 0);
    }
}

/// No harmful value may escape its verdict, and less than one harmless value in a hundred.
fn trials(options: &Options, score: &mut Score) {
    let mut counts: BTreeMap<(Truth, &str), u64> = BTreeMap::new();
    let (mut harmless, mut taken_back) = (0, 0);
    let seeds = spread(options.count, options.jobs, |n| verdicts::compare(options.first + n));
    for (seed, all) in (options.first..).zip(seeds) {
        for verdicts::Compared { truth, verdict, text } in all {
            *counts.entry((truth, verdict.name())).or_default() += 1;
            let is_missed = truth == Truth::Harmful && verdict != Verdict::Harmful;
            let is_false = truth == Truth::Harmless && verdict != Verdict::NoHarm;
            harmless += u64::from(truth == Truth::Harmless);
            taken_back += u64::from(is_false);
            score.verdict(!is_missed && verdict != Verdict::Undecided);
            if is_missed || is_false || verdict == Verdict::Undecided || options.trace {
                println!("seed {seed}: {truth:?}, called {verdict:?}: {text}");
            }
        }
    }
    counts.iter().for_each(|((truth, verdict), n)| println!("  {truth:?}, called {verdict}: {n}"));
    score.verdict(taken_back * 100 < harmless);
}

/// Runs all sets of open links, or some of them. Checks safety rule 23, and measures how long
/// clients that must be served wait.
fn masks(options: &Options) -> ExitCode {
    let sets = match options.mask {
        Some(mask) => vec![mask],
        None if options.one_way => {
            Directions::classes(options.first).into_iter().step_by(options.every).collect()
        }
        None => (0..LINK_SETS)
            .filter_map(Directions::of_links)
            .step_by(options.every)
            .collect::<Vec<_>>(),
    };
    let outcomes = spread(sets.len() as u64, options.jobs, |index| {
        run_mask(sets[index as usize], options.settled)
    });
    let (mut passed, mut failed, mut messages) = (0, 0, 0);
    let (mut waits, mut whole, mut steady) = (Vec::new(), 0, 0);
    for outcome in &outcomes {
        messages += outcome.sent;
        waits.extend(&outcome.waits_ms);
        whole += u64::from(outcome.is_whole);
        steady += u64::from(outcome.is_whole && outcome.leader_terms == 0);
        if outcome.violations.is_empty() {
            passed += 1;
            continue;
        }
        failed += 1;
        let mask = match outcome.directions.links().filter(|_| !options.one_way) {
            Some(links) => links.to_string(),
            None => format!("{} --one-way", outcome.directions.number()),
        };
        println!("FAILED: mask {mask}, commit {}", commit());
        for violation in &outcome.violations {
            println!("  {}: {}", violation.checker, violation.what);
        }
        println!(
            "  again: cargo x masks --mask {mask}{}",
            if options.settled { " --settled" } else { "" }
        );
    }
    waits.sort_unstable();
    let part = |permille: usize| {
        waits.get((waits.len() * permille / 1000).min(waits.len().saturating_sub(1)))
    };
    println!(
        "{messages} messages through {} sets of {}; {} pairs of client and shard served",
        outcomes.len(),
        if options.one_way { "directions" } else { "links" },
        waits.len()
    );
    println!(
        "served after the cut: p50 {:?} ms, p99 {:?} ms, longest {:?} ms",
        part(500).unwrap_or(&0),
        part(990).unwrap_or(&0),
        waits.last().unwrap_or(&0)
    );
    if options.settled {
        println!("{whole} sets leave all nodes connected; {steady} of them changed no leader");
    }
    println!("{passed} passed, {failed} failed");
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// A failure is useful only if its seed repeats it.
fn repeat(options: &Options, score: &mut Score) {
    for seed in options.first..options.first + 3 {
        let hashes =
            spread(2, options.jobs, |_| run(Plan::new(seed, Bugs::NONE), false).trace_hash);
        println!(
            "seed {seed} twice, with traces that must be equal: {:016x}, {:016x}",
            hashes[0], hashes[1]
        );
        score.verdict(hashes[0] == hashes[1]);
    }
}

fn scenarios(words: &str, options: &Options, score: &mut Score) {
    let wanted: Vec<_> =
        scenario::ALL.iter().filter(|scenario| scenario.name.contains(words)).collect();
    let outcomes = spread(wanted.len() as u64, options.jobs, |number| {
        wanted[number as usize].run(options.trace)
    });
    for (scenario, outcome) in wanted.iter().zip(outcomes) {
        score.verdict(outcome.violations.is_empty());
        if options.trace {
            outcome.lines.iter().for_each(|line| println!("{line}"));
        }
        if !outcome.violations.is_empty() {
            let again = format!("--scenario '{}'", scenario.name);
            report(&format!("scenario {}", scenario.name), &again, &outcome, options.trace);
        }
    }
}

/// The seed that last found a rare bug. It only saves time: if it no longer does, the search
/// continues.
fn first_seed(bug: Bug) -> u64 {
    match bug {
        Bug::TruncateCorruption => 6,
        Bug::ForgetVoteOnRestart => 15,
        Bug::InstallSnapshotWithoutPayloads => 9,
        Bug::ForgetLostCopies => 87,
        Bug::AcceptOldGateways | Bug::MigrateUndrained => 86,
        Bug::RedriveInReverse => 387,
        Bug::ThrottleExtensions => 1164,
        Bug::IgnoreMemoryLimit => 41,
        Bug::IgnoreExpulsion => 59,
        Bug::HideLostQuorum => 96,
        Bug::HealthyWithOneCopy | Bug::CountOnlyUnreadInPurge => 97,
        Bug::BelieveDowntime => 90,
        Bug::ShortenPausesAtStep => 484,
        Bug::AcceptOldReceipts => 107,
        Bug::InheritLate => 579,
        Bug::ReleaseNamedChunks => 56,
        Bug::ExpireRedriven => 844,
        Bug::FillBucketAtElection => 31,
        Bug::GrantEveryStart => 543,
        Bug::ConfirmAcksOfOthers => 437,
        Bug::AckWithoutLease => 115,
        Bug::AcceptGaps => 358,
        Bug::TakeBatchForCopy => 159,
        Bug::ShareDedupKeys => 39,
        Bug::IgnoreReservedStop => 15,
        Bug::ForgetDeparturesAtElection => 72,
        Bug::KeepCancelledNames => 163,
        Bug::AgeByJump => 2127,
        Bug::AgeWhileDelayed => 814,
        Bug::ExpireWithOneLetter => 76,
        Bug::PublishToIdleAddress => 130,
        Bug::ForgetLogStart => 4,
        _ => 1,
    }
}

/// Searches for the planted bugs with one of `words` in their name. A simulator that finds no
/// bugs proves nothing, so each must be found.
fn find_bugs(words: &str, jobs: usize, score: &mut Score) {
    let is_wanted = |bug: &Bug| words.split(',').any(|word| format!("{bug:?}").contains(word));
    let wanted: Vec<Bug> = bug::ALL.iter().copied().filter(is_wanted).collect();
    let found = spread(wanted.len() as u64, jobs, |number| {
        let bug = wanted[number as usize];
        let found = find_bug(bug, first_seed(bug))?;
        // A violation that also occurs without the bug is a real one, and proves nothing about the
        // bug.
        let control =
            run(Plan { bugs: Bugs::NONE, ..scenario::plan_for_bug(bug, found.seed) }, false);
        Some((found, control))
    });
    for (bug, found) in wanted.iter().zip(found) {
        score.verdict(found.as_ref().is_some_and(|(_, control)| control.violations.is_empty()));
        match found {
            Some((_, control)) if !control.violations.is_empty() => {
                let again = format!("--bug {bug:?} --seed {}", control.seed);
                report(
                    &format!("the plan for {bug:?} also fails without that bug"),
                    &again,
                    &control,
                    false,
                );
            }
            Some((outcome, _)) => {
                let first = &outcome.violations[0];
                println!(
                    "planted bug {bug:?}: found by `{}` with seed {}: {}",
                    first.checker, outcome.seed, first.what
                );
            }
            None => println!("planted bug {bug:?}: NOT FOUND in {BUG_SEEDS_MAX} seeds"),
        }
    }
}

/// * `again`: arguments that repeat the run.
fn report(what: &str, again: &str, outcome: &Outcome, traced: bool) {
    println!("FAILED: {what}, commit {}", commit());
    for violation in &outcome.violations {
        println!("  {}: {}", violation.checker, violation.what);
    }
    if !traced {
        println!("  the last steps of {}, trace {:016x}:", outcome.steps, outcome.trace_hash);
        outcome.lines.iter().for_each(|line| println!("    {line}"));
        println!("  repeat: cargo x sim {again} [--trace]");
    }
}

/// Version of the code that ran, if git knows it.
fn commit() -> String {
    let output = Command::new("git").args(["describe", "--always", "--dirty"]).output();
    match output {
        Ok(output) if output.status.success() => {
            String::from_utf8_lossy(&output.stdout).trim().to_owned()
        }
        _ => "unknown".to_owned(),
    }
}
