//! Fuzzer for everything that reads untrusted bytes: all decoders, and a node in any state. It also
//! compares message decryption with a second implementation. See docs/design/security.md.
#![expect(clippy::print_stdout, reason = "a command line tool prints its results")]

mod driver;
mod mutate;
mod rng;
mod targets;
mod world;

use std::{process::ExitCode, time::Duration};

use crate::{driver::Length, targets::TARGETS};

const USAGE: &str = "\
usage: fuzz [--target NAME] [--seconds N | --executions N] [--seed S] [--save] [--input HEX]

  --target NAME    run only this target
  --seconds N      mutate the inputs of each target for this long; 0 only replays the corpus [default: 5]
  --executions N   stop after this many executions per target instead
  --seed S         seed of the mutations [default: 1]
  --save           store inputs that reached new behaviour in the corpus
  --input HEX      execute one input of one target and show its panic
";

struct Arguments {
    target: Option<String>,
    length: Length,
    seed: u64,
    save: bool,
    input: Option<Vec<u8>>,
}

fn parse(words: &[String]) -> Result<Arguments, String> {
    let mut arguments = Arguments {
        target: None,
        length: Length::Time(Duration::from_secs(5)),
        seed: 1,
        save: false,
        input: None,
    };
    let mut words = words.iter();
    while let Some(word) = words.next() {
        let mut value = || words.next().ok_or_else(|| format!("{word} needs a value"));
        let number =
            |text: &String| text.parse::<u64>().map_err(|_| format!("{text:?} is not a number"));
        match word.as_str() {
            "--target" => {
                let name = value()?;
                if !TARGETS.iter().any(|target| target.name == name) {
                    let names: Vec<&str> = TARGETS.iter().map(|target| target.name).collect();
                    return Err(format!(
                        "unknown target {name:?}; targets are {}",
                        names.join(", ")
                    ));
                }
                arguments.target = Some(name.clone());
            }
            "--seconds" => {
                arguments.length = match number(value()?)? {
                    0 => Length::Replay,
                    seconds => Length::Time(Duration::from_secs(seconds)),
                };
            }
            "--executions" => arguments.length = Length::Executions(number(value()?)?),
            "--seed" => arguments.seed = number(value()?)?,
            "--save" => arguments.save = true,
            "--input" => {
                let input = base16ct::mixed::decode_vec(value()?)
                    .map_err(|_| "--input needs hex digits")?;
                arguments.input = Some(input);
            }
            other => return Err(format!("unknown argument {other:?}")),
        }
    }
    if arguments.input.is_some() && arguments.target.is_none() {
        return Err("--input needs --target".into());
    }
    Ok(arguments)
}

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let arguments = match parse(&words) {
        Ok(arguments) => arguments,
        Err(error) => {
            eprint!("{error}\n\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    let chosen = TARGETS
        .iter()
        .filter(|target| arguments.target.as_ref().is_none_or(|name| name == target.name));
    if let Some(input) = &arguments.input {
        for target in chosen {
            println!("{}: mark {:016x}", target.name, (target.run)(input));
        }
        return ExitCode::SUCCESS;
    }
    // A finding is reported once, with its input, and not for each of the many attempts to shorten
    // it.
    std::panic::set_hook(Box::new(|_| {}));
    let (mut passed, mut failed, mut executions) = (0, 0, 0);
    for target in chosen {
        match driver::run(target, arguments.seed, &arguments.length, arguments.save) {
            Ok(outcome) => {
                executions += outcome.executions;
                println!(
                    "{}: {} executions, {} replayed, {} behaviours",
                    target.name, outcome.executions, outcome.replayed, outcome.behaviours
                );
                match outcome.finding {
                    None => passed += 1,
                    Some(finding) => {
                        failed += 1;
                        println!("FOUND {}: {}", target.name, finding.what);
                        println!(
                            "  to repeat: --target {} --input {}",
                            target.name,
                            base16ct::lower::encode_string(&finding.input)
                        );
                    }
                }
            }
            Err(error) => {
                failed += 1;
                println!("FAILED {}: {error}", target.name);
            }
        }
    }
    println!("{executions} executions");
    println!("{passed} passed, {failed} failed");
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
