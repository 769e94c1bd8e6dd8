//! Runs a target: first its corpus, then mutations of inputs that showed new behaviour.

use std::{
    alloc::System,
    collections::{HashMap, HashSet},
    fs, io,
    panic::{AssertUnwindSafe, catch_unwind},
    path::PathBuf,
    time::{Duration, Instant},
};

use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};

use crate::{mutate::mutate, rng::Rng, targets::Target};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// Bytes that may be allocated for any input, however small.
const ALLOCATED_BYTES_FREE: usize = 64 << 10;
/// Most inputs that are kept during a run.
const KEPT_MAX: usize = 4096;
/// Most inputs of one target that are saved, and their longest length in bytes.
const SAVED_MAX: usize = 160;
const SAVED_BYTES_MAX: usize = 600;
/// Number of attempts to shorten a failing input.
const SMALLER_TRIES: usize = 20_000;

/// A failure and the input that causes it.
pub struct Finding {
    /// The input, shortened.
    pub input: Vec<u8>,
    /// Panic message, or why too much was allocated.
    pub what: String,
}

/// Result of a run.
pub struct Outcome {
    /// Number of executions.
    pub executions: u64,
    /// Number of different marks, which stand for different behaviours.
    pub behaviours: usize,
    /// Number of inputs replayed at the start.
    pub replayed: usize,
    /// The first failure.
    pub finding: Option<Finding>,
}

/// How long to mutate after the corpus was replayed.
pub enum Length {
    /// Not at all.
    Replay,
    /// For this time.
    Time(Duration),
    /// For this many executions.
    Executions(u64),
}

/// Runs a function; returns its result or its panic message.
fn caught<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(run)).map_err(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()))
            .unwrap_or_else(|| "a panic".into())
    })
}

/// Executes a target once. Returns the mark, or what went wrong.
fn execute(target: &Target, input: &[u8]) -> Result<u64, String> {
    let region = Region::new(ALLOCATOR);
    let mark = caught(|| (target.run)(input))?;
    if let Some(per_byte) = target.allocated_per_byte {
        let (allocated, most) =
            (region.change().bytes_allocated, ALLOCATED_BYTES_FREE + per_byte * input.len());
        if allocated > most {
            return Err(format!(
                "{allocated} bytes were allocated for an input of {}; at most {most} are allowed",
                input.len()
            ));
        }
    }
    Ok(mark)
}

/// File with the corpus of a target: one input per line, in hexadecimal digits.
fn corpus_file(target: &Target) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("corpus").join(format!("{}.hex", target.name))
}

/// All inputs to replay: the seeds of the target, then the saved corpus.
fn corpus(target: &Target) -> io::Result<Vec<Vec<u8>>> {
    let mut inputs = caught(target.seeds).map_err(io::Error::other)?;
    match fs::read_to_string(corpus_file(target)) {
        Ok(text) => {
            for line in text.lines() {
                let input = base16ct::mixed::decode_vec(line).map_err(|_| {
                    io::Error::other(format!(
                        "{}: a line is not hexadecimal",
                        corpus_file(target).display()
                    ))
                })?;
                inputs.push(input);
            }
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    Ok(inputs)
}

/// Replays the corpus, then mutates inputs for as long as `length` says.
///
/// * `save`: inputs with new behaviour replace the saved corpus.
pub fn run(target: &Target, seed: u64, length: &Length, save: bool) -> io::Result<Outcome> {
    let mut outcome = Outcome { executions: 0, behaviours: 0, replayed: 0, finding: None };
    let mut rng = Rng::new(seed);
    let mut kept: Vec<Vec<u8>> = Vec::new();
    let mut marks = HashSet::new();
    for input in corpus(target)? {
        outcome.replayed += 1;
        outcome.executions += 1;
        match execute(target, &input) {
            Ok(mark) => {
                marks.insert(mark);
                kept.push(input);
            }
            Err(what) => {
                outcome.finding = Some(Finding { input, what });
                return Ok(outcome);
            }
        }
    }
    let until = match length {
        Length::Replay => None,
        Length::Time(time) => Some(Instant::now() + *time),
        Length::Executions(_) => Some(Instant::now() + Duration::from_secs(1 << 30)),
    };
    let executions_max = if let Length::Executions(count) = length { *count } else { u64::MAX };
    let mut input = Vec::new();
    // Reading the clock takes longer than many a decoder.
    while until
        .is_some_and(|until| !outcome.executions.is_multiple_of(64) || Instant::now() < until)
        && outcome.executions < executions_max
    {
        input.clear();
        input.extend_from_slice(&kept[rng.below(kept.len())]);
        let other = &kept[rng.below(kept.len())];
        mutate(&mut input, other, target.bytes_max, &mut rng);
        outcome.executions += 1;
        match execute(target, &input) {
            Ok(mark) => {
                if marks.insert(mark) {
                    if kept.len() < KEPT_MAX {
                        kept.push(input.clone());
                    } else {
                        let place = rng.below(kept.len());
                        kept[place].clone_from(&input);
                    }
                }
            }
            Err(what) => {
                let input = smaller(target, input, &mut rng);
                outcome.finding = Some(Finding { input, what });
                break;
            }
        }
    }
    outcome.behaviours = marks.len();
    if save {
        write_corpus(target, &kept)?;
    }
    Ok(outcome)
}

/// Saves the shortest input for each mark, up to a limit, without the seeds of the target.
fn write_corpus(target: &Target, kept: &[Vec<u8>]) -> io::Result<()> {
    let seeds: HashSet<Vec<u8>> = (target.seeds)().into_iter().collect();
    let mut shortest: HashMap<u64, &Vec<u8>> = HashMap::new();
    for input in
        kept.iter().filter(|input| input.len() <= SAVED_BYTES_MAX && !seeds.contains(*input))
    {
        let Ok(mark) = execute(target, input) else { continue };
        let best = shortest.entry(mark).or_insert(input);
        if input.len() < best.len() {
            *best = input;
        }
    }
    let mut inputs: Vec<&Vec<u8>> = shortest.into_values().collect();
    inputs.sort_by_key(|input| (input.len(), (*input).clone()));
    // Selected evenly over all lengths: the shortest inputs alone test little.
    let step = inputs.len().div_ceil(SAVED_MAX).max(1);
    let lines: Vec<String> = inputs
        .into_iter()
        .step_by(step)
        .map(|input| base16ct::lower::encode_string(input))
        .collect();
    let file = corpus_file(target);
    fs::create_dir_all(file.parent().expect("the file is in a directory"))?;
    fs::write(file, lines.join("\n") + "\n")
}

/// Removes pieces of the input as long as it still fails.
fn smaller(target: &Target, mut input: Vec<u8>, rng: &mut Rng) -> Vec<u8> {
    for _ in 0..SMALLER_TRIES {
        if input.len() < 2 {
            break;
        }
        let mut less = input.clone();
        let from = rng.below(less.len());
        let count = 1 + rng.below((less.len() - from).min(1 + less.len() / 4));
        less.drain(from..from + count);
        if execute(target, &less).is_err() {
            input = less;
        }
    }
    input
}
