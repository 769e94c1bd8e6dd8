//! `bench e2e`: sends load through the whole cluster, measures latencies, and checks for loss,
//! duplicates and order.
//!
//! Producers run on one thread and consumers on another, each with its own connection. During the
//! load they share only counters for the progress line. Acknowledged and delivered messages are
//! compared when all consumers are idle. `bench connections` is a separate test.

mod connections;
mod consume;
mod plan;
mod publish;
mod samples;

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use clap::{Args, Subcommand};
use serde::Serialize;
use swarmmq_client::{Error, Options};
use swarmmq_protocol::{id::Address, limits::PLAINTEXT_BYTES_DEFAULT, order::Order};
use tokio::sync::oneshot;

use self::{consume::Delivered, plan::Plan, publish::Published};
use crate::support::{
    addresses,
    discover::{CONNECT_TIME_MAX, Target},
    measure::{LatencyReport, millis, per_second},
    output::{Failure, Outcomes, note, print, print_line},
    parse, random,
    runtime::runtime,
    signals,
};

/// Most producers, and most consumers.
const WORKERS_MAX: u16 = 4096;
/// Pause between progress lines.
const PROGRESS_PAUSE: Duration = Duration::from_secs(1);

/// Subcommands of `bench`.
#[derive(Debug, Subcommand)]
pub(crate) enum BenchCommand {
    /// Measure throughput and latency from producers to consumers
    E2e(E2eArgs),
    /// Open many connections, most of them idle
    Connections(connections::ConnectionsArgs),
}

/// Runs `bench`.
pub(crate) fn run(command: &BenchCommand, target: &Target, as_json: bool) -> Outcomes<u8> {
    match command {
        BenchCommand::E2e(args) => run_e2e(args, target, as_json),
        BenchCommand::Connections(args) => connections::run(args, target, as_json),
    }
}

/// Arguments of `bench e2e`.
#[derive(Args, Clone, Debug)]
pub(crate) struct E2eArgs {
    /// Number of producers
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=i64::from(WORKERS_MAX)))]
    producers: u16,
    /// Number of consumers
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=i64::from(WORKERS_MAX)))]
    consumers: u16,
    /// Messages per second of all producers together; 0 means as many as possible
    #[arg(long, default_value_t = 0.0, value_parser = rate)]
    rate: f64,
    /// Size of each message body, at least 16 bytes
    #[arg(long, default_value = "1KiB", value_parser = parse::bytes)]
    size: u64,
    /// Duration of the load
    #[arg(long, default_value = "10", value_parser = parse::duration)]
    duration: Duration,
    /// Most unacknowledged messages of each producer
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    in_flight: u32,
    /// Order to request and to check: total, key (64 keys per producer) or none (no order is
    /// checked)
    #[arg(long, default_value = "total", value_parser = parse::order)]
    order: Order,
    /// Number of shards of the address, with order key or none [default: 1 for a new address]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    shards: Option<u32>,
    /// Use this address instead of a new one
    #[arg(long)]
    address: Option<String>,
    /// Write a line per message to this file: when it was due (microseconds since 1970), and the
    /// microseconds from then to its acknowledgement and to its delivery; `-` if there was none
    #[arg(long, value_name = "FILE")]
    samples: Option<PathBuf>,
}

fn rate(text: &str) -> Result<f64, String> {
    let rate = text.parse::<f64>().ok().filter(|rate| (0.0..=1e9).contains(rate));
    rate.ok_or_else(|| format!("{text:?} is not a rate; write messages per second, or 0"))
}

/// State that both threads share, for the progress line and for stopping early.
#[derive(Debug, Default)]
struct Shared {
    acknowledged: AtomicU64,
    delivered: AtomicU64,
    stop: AtomicBool,
    interrupted: AtomicBool,
    ended: AtomicBool,
}

/// Result of the load test.
#[derive(Debug, Serialize)]
struct Report {
    published: u64,
    acknowledged: u64,
    delivered: u64,
    lost: u64,
    duplicated: u64,
    out_of_order: u64,
    undecryptable: u64,
    unknown: u64,
    failed: u64,
    seconds: f64,
    publish_per_s: f64,
    deliver_per_s: f64,
    latency_us: LatencyReport,
    ack_latency_us: LatencyReport,
    longest_publish_gap_ms: f64,
    longest_delivery_gap_ms: f64,
    client_cpu_us_per_message: f64,
}

impl Report {
    fn new(published: &Published, delivered: &Delivered, seconds: f64, cpu: Duration) -> Self {
        let acknowledged = published.acknowledged();
        let messages = acknowledged.max(1) as f64;
        Self {
            published: published.handed,
            acknowledged,
            delivered: delivered.count(),
            lost: published.missing_in(&delivered.seen),
            duplicated: delivered.duplicated,
            out_of_order: delivered.out_of_order,
            undecryptable: delivered.undecryptable,
            unknown: published.unknown(&delivered.seen),
            failed: published.failed,
            seconds: (seconds * 1000.0).round() / 1000.0,
            publish_per_s: per_second(acknowledged, published.last_ack_ns),
            deliver_per_s: per_second(delivered.count(), delivered.last_ns),
            latency_us: delivered.latency.report(),
            ack_latency_us: published.latency.report(),
            longest_publish_gap_ms: millis(published.longest_gap),
            longest_delivery_gap_ms: millis(delivered.longest_gap()),
            client_cpu_us_per_message: (cpu.as_secs_f64() * 1e8 / messages).round() / 100.0,
        }
    }

    fn show(&self, address: &str) {
        print_line(format!(
            "{address}: {} published, {} acknowledged, {} delivered in {:.1} s",
            self.published, self.acknowledged, self.delivered, self.seconds
        ));
        print_line(format!(
            "lost {}, duplicated {}, out of order {}, undecryptable {}, unknown {}, failed {}",
            self.lost,
            self.duplicated,
            self.out_of_order,
            self.undecryptable,
            self.unknown,
            self.failed
        ));
        print_line(format!(
            "published {:.0}/s, delivered {:.0}/s",
            self.publish_per_s, self.deliver_per_s
        ));
        for (name, latency) in [("delivery", &self.latency_us), ("ack", &self.ack_latency_us)] {
            print_line(format!(
                "{name} latency: mean {} us, p50 {} us, p99 {} us, p99.9 {} us, max {} us",
                latency.mean, latency.p50, latency.p99, latency.p99_9, latency.max
            ));
        }
        print_line(format!(
            "longest gap: publish {} ms, delivery {} ms; client cpu {} us per message",
            self.longest_publish_gap_ms,
            self.longest_delivery_gap_ms,
            self.client_cpu_us_per_message
        ));
    }

    fn exit_code(&self, interrupted: bool) -> u8 {
        if self.lost + self.duplicated + self.out_of_order + self.undecryptable > 0 {
            1
        } else if self.unknown > 0 {
            5
        } else if self.failed > 0 {
            1
        } else if interrupted {
            130
        } else {
            0
        }
    }
}

/// Runs `bench e2e`.
fn run_e2e(args: &E2eArgs, target: &Target, as_json: bool) -> Outcomes<u8> {
    let plan = Arc::new(plan_of(args)?);
    let options = target.options(CONNECT_TIME_MAX)?;
    let shared = Arc::new(Shared::default());
    let run = carry_out(&plan, options, &shared);
    let Run { report, published, delivered } = run.map_err(|failure| target.explain(failure))?;
    if let Some(file) = &args.samples {
        samples::write(file, &plan, &published, &delivered).map_err(|error| {
            Failure::local(
                format!("{}: {error}", file.display()),
                "give a writable file with --samples; the load test itself has finished",
            )
        })?;
    }
    if as_json {
        print(&report);
    } else {
        report.show(plan.address.as_str());
        print_line("delivery latency:");
        delivered.latency.chart().into_iter().for_each(print_line);
    }
    Ok(report.exit_code(shared.interrupted.load(Ordering::Relaxed)))
}

/// Prints the progress of a load, and stops the load at a signal.
async fn attend(shared: Arc<Shared>) {
    let progress = Arc::clone(&shared);
    std::thread::spawn(move || report_progress(&progress));
    if signals::wait().await.is_ok() {
        note("interrupted: waiting for pending messages");
        shared.interrupted.store(true, Ordering::Relaxed);
        shared.stop.store(true, Ordering::Relaxed);
    }
}

/// A finished load test.
struct Run {
    report: Report,
    published: Published,
    delivered: Delivered,
}

/// Runs producers and consumers as planned.
fn carry_out(plan: &Arc<Plan>, options: Options, shared: &Arc<Shared>) -> Outcomes<Run> {
    let (ready, joined) = std::sync::mpsc::channel();
    let (expected_sender, expected) = oneshot::channel();
    let consumers = {
        let (plan, shared, options) = (Arc::clone(plan), Arc::clone(shared), options.clone());
        std::thread::Builder::new()
            .name("consumers".into())
            .spawn(move || {
                runtime()?.block_on(consume::run(plan, options, shared, ready, expected))
            })
            .map_err(|error| {
                Failure::local(
                    format!("cannot start a thread: {error}"),
                    "check the process limits (`ulimit -a`)",
                )
            })?
    };
    // If the consumers cannot subscribe, their thread ends with the reason.
    let published = match joined.recv() {
        Ok(()) => publish_all(plan, options, shared, expected_sender),
        Err(_) => Err(Error::Closed.into()),
    };
    let delivered = consumers.join().unwrap_or_else(|_| {
        Err(Failure::new(
            1,
            "bench",
            "the consumers' thread crashed",
            "please report this bug of the load test",
        ))
    });
    shared.ended.store(true, Ordering::Relaxed);
    // If both failed, the consumers' failure is the cause.
    let delivered = delivered?;
    let (published, cpu_before) = published?;
    if published.acknowledged() == 0
        && let Some(error) = published.first_error
    {
        return Err(error.into());
    }
    if delivered.foreign_messages > 0 {
        note(format!(
            "{} messages that are not from this test were received and acknowledged",
            delivered.foreign_messages
        ));
    }
    if let Some(error) = &published.first_error {
        note(format!("the first failed publish: {error}"));
    }
    let cpu = cpu_time().saturating_sub(cpu_before);
    let report = Report::new(&published, &delivered, plan.now() as f64 / 1e9, cpu);
    Ok(Run { report, published, delivered })
}

fn plan_of(args: &E2eArgs) -> Outcomes<Plan> {
    let sizes = plan::HEADER_BYTES as u64..=PLAINTEXT_BYTES_DEFAULT as u64;
    plan::check_size(args.size, &sizes)?;
    let (address, fresh): (Address, bool) = match &args.address {
        Some(given) => (addresses::sendable(given)?, false),
        None => (fresh_address()?, true),
    };
    Ok(Plan {
        run: u16::from_be_bytes(random()),
        address,
        fresh,
        order: args.order,
        shards: args.shards,
        producers: args.producers,
        consumers: args.consumers,
        rate: args.rate,
        size: args.size as usize,
        duration: args.duration,
        in_flight: args.in_flight as usize,
        samples: args.samples.is_some(),
        started: std::sync::OnceLock::new(),
    })
}

/// Returns a new random address.
fn fresh_address() -> Outcomes<Address> {
    let name = base16ct::lower::encode_string(&random::<8>());
    addresses::address(&format!("bench.{name}"))
}

fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    random::random(&mut bytes);
    bytes
}

/// Runs the producers on this thread, then passes the acknowledged messages to the consumers.
fn publish_all(
    plan: &Arc<Plan>,
    options: Options,
    shared: &Arc<Shared>,
    expected_sender: oneshot::Sender<Vec<swarmmq_measure::Bitmap>>,
) -> Outcomes<(Published, Duration)> {
    let cpu_before = cpu_time();
    plan.started.set(Instant::now()).expect("started once");
    let published = runtime()?.block_on(async {
        tokio::spawn(attend(Arc::clone(shared)));
        publish::run(Arc::clone(plan), options, Arc::clone(shared)).await
    })?;
    // If the consumers have failed, their failure is reported instead.
    let _gone = expected_sender.send(published.acknowledged_by_producer()).is_err();
    Ok((published, cpu_before))
}

fn report_progress(shared: &Shared) {
    let began = Instant::now();
    let mut last = (0, 0);
    loop {
        std::thread::sleep(PROGRESS_PAUSE);
        if shared.ended.load(Ordering::Relaxed) {
            return;
        }
        let now =
            (shared.acknowledged.load(Ordering::Relaxed), shared.delivered.load(Ordering::Relaxed));
        note(format!(
            "{:.0} s: {} acknowledged (+{}), {} delivered (+{})",
            began.elapsed().as_secs_f64(),
            now.0,
            now.0 - last.0,
            now.1,
            now.1 - last.1
        ));
        last = now;
    }
}

/// CPU time of this process so far.
fn cpu_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec.unsigned_abs() as u32)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::support::measure::Latency;

    fn report() -> Report {
        let latency = Latency::new().report();
        Report {
            published: 3,
            acknowledged: 3,
            delivered: 3,
            lost: 0,
            duplicated: 0,
            out_of_order: 0,
            undecryptable: 0,
            unknown: 0,
            failed: 0,
            seconds: 1.0,
            publish_per_s: 3.0,
            deliver_per_s: 3.0,
            latency_us: latency,
            ack_latency_us: latency,
            longest_publish_gap_ms: 0.0,
            longest_delivery_gap_ms: 0.0,
            client_cpu_us_per_message: 0.0,
        }
    }

    #[test]
    fn report_json_has_the_documented_fields() {
        let value = serde_json::to_value(report()).unwrap();
        for field in [
            "published",
            "acknowledged",
            "delivered",
            "lost",
            "duplicated",
            "out_of_order",
            "undecryptable",
            "seconds",
            "publish_per_s",
            "deliver_per_s",
            "longest_publish_gap_ms",
            "longest_delivery_gap_ms",
            "client_cpu_us_per_message",
        ] {
            assert!(value[field].is_number(), "{field}");
        }
        for latency in ["latency_us", "ack_latency_us"] {
            for field in ["mean", "p50", "p99", "p99_9", "max"] {
                assert!(value[latency][field].is_number(), "{latency}.{field}");
            }
        }
    }

    #[test]
    fn the_exit_code_reflects_the_verdict() {
        assert_eq!(report().exit_code(false), 0);
        assert_eq!(Report { lost: 1, unknown: 1, ..report() }.exit_code(false), 1);
        assert_eq!(Report { duplicated: 1, ..report() }.exit_code(false), 1);
        assert_eq!(Report { undecryptable: 1, ..report() }.exit_code(false), 1);
        assert_eq!(Report { out_of_order: 1, ..report() }.exit_code(false), 1);
        assert_eq!(Report { unknown: 1, ..report() }.exit_code(true), 5);
        assert_eq!(report().exit_code(true), 130);
    }
}
