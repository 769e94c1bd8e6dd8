//! Log output of a node. Every line has a stable name in its field `event`; `log_events.rs`
//! explains them.

use std::{io, sync::OnceLock};

use swarmmq_admin::{
    history::{Kind, Level, decode_events},
    json::Json,
};
use swarmmq_replica::journal::EventBatch;
use tracing::{Metadata, level_filters::LevelFilter};
use tracing_subscriber::{
    Layer as _, Registry, filter::Targets, fmt, layer::SubscriberExt as _, reload,
    util::SubscriberInitExt as _,
};

/// Replaces the filter of the log. There is one for the process, like the log itself.
static FILTER: OnceLock<reload::Handle<Targets, Registry>> = OnceLock::new();

/// Starts logging to standard error, as text or with `SWARMMQ_LOG_FORMAT=json` as JSON.
pub(crate) fn init() {
    let (filter, handle) = reload::Layer::new(Targets::new().with_default(LevelFilter::INFO));
    FILTER.get_or_init(|| handle);
    let is_journal = is_journal();
    let lines = fmt::layer().with_writer(StandardError { is_journal }).with_ansi(false);
    let json = std::env::var("SWARMMQ_LOG_FORMAT").is_ok_and(|format| format == "json");
    let lines = match (json, is_journal) {
        (true, _) => lines.json().boxed(),
        (false, true) => lines.without_time().boxed(),
        (false, false) => lines.boxed(),
    };
    if let Err(error) = tracing_subscriber::registry().with(filter).with(lines).try_init() {
        // A test or an embedding program has already set up logging, and its settings apply.
        tracing::debug!(event = "logging_foreign", %error, "logging is already set up");
    }
}

/// Parses `LEVEL` and `MODULE=LEVEL`, separated by commas. The library alone would take a misspelt
/// level for a module, and log nothing.
pub(crate) fn parse_level(text: &str) -> Option<Targets> {
    let is_valid =
        |part: &str| part.contains('=') || !part.is_empty() && part.parse::<LevelFilter>().is_ok();
    text.parse().ok().filter(|_| text.split(',').all(is_valid))
}

/// Sets what is logged. `None`: what `SWARMMQ_LOG` says, or `info`.
pub(crate) fn set_level(level: Option<Targets>) {
    let of_environment =
        || parse_level(&std::env::var("SWARMMQ_LOG").unwrap_or_else(|_| "info".to_owned()));
    let level = level.or_else(of_environment).unwrap_or_else(|| {
        tracing::warn!(
            event = "log_filter_invalid",
            "SWARMMQ_LOG is not a valid filter; using info"
        );
        Targets::new().with_default(LevelFilter::INFO)
    });
    if let Some(Err(error)) = FILTER.get().map(|filter| filter.reload(level)) {
        tracing::debug!(event = "logging_foreign", %error, "the log level belongs to the embedding program");
    }
}

/// Whether standard error goes to the journal of systemd. The variable alone does not show that:
/// a process can inherit it and write elsewhere (`systemd.exec(5)`).
fn is_journal() -> bool {
    let stream = rustix::fs::fstat(io::stderr()).map(|it| format!("{}:{}", it.st_dev, it.st_ino));
    stream.is_ok_and(|stream| std::env::var("JOURNAL_STREAM") == Ok(stream))
}

/// The destination of the log. The journal takes a line's priority from its prefix
/// (`sd-daemon(3)`).
struct StandardError {
    is_journal: bool,
}

impl fmt::MakeWriter<'_> for StandardError {
    type Writer = OneLine<io::Stderr>;

    fn make_writer(&self) -> Self::Writer {
        OneLine { prefix: "", out: io::stderr() }
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> Self::Writer {
        let prefix = match *event.level() {
            _ if !self.is_journal => "",
            tracing::Level::ERROR => "<3>",
            tracing::Level::WARN => "<4>",
            tracing::Level::INFO => "<6>",
            _ => "<7>",
        };
        OneLine { prefix, out: io::stderr() }
    }
}

/// Gets each event in one write. Errors of libraries can have several lines.
struct OneLine<W> {
    prefix: &'static str,
    out: W,
}

impl<W: io::Write> io::Write for OneLine<W> {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let mut line = [self.prefix.as_bytes(), event].concat();
        line.iter_mut()
            .rev()
            .skip(1)
            .filter(|byte| byte.is_ascii_control())
            .for_each(|byte| *byte = b' ');
        self.out.write_all(&line).map(|()| event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Events of the history that are logged too, with their names in the log.
pub(crate) const RECORDED: [(Kind, &str); 8] = [
    (Kind::Node, "node_state_changed"),
    (Kind::Link, "link_changed"),
    (Kind::Leader, "leader_elected"),
    (Kind::Route, "route_changed"),
    (Kind::Stall, "stalled"),
    (Kind::Member, "member_changed"),
    (Kind::Setting, "setting_changed"),
    (Kind::Override, "override_changed"),
];

/// Logs events that this process has recorded.
pub(crate) fn recorded(batch: &EventBatch) {
    for body in decode_events(batch.events.clone()).into_iter().flatten().map(|event| event.body) {
        let Some((_, event)) = RECORDED.iter().find(|(kind, _)| *kind == body.kind()) else {
            continue;
        };
        let (node, fields) = (body.peer().map(|node| node.0), body.json());
        match body.level() {
            Level::Info => tracing::info!(event, node, %fields, "{body}"),
            Level::Warning | Level::Error => tracing::warn!(event, node, %fields, "{body}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    #[test]
    fn an_event_is_one_line() {
        let mut out = super::OneLine { prefix: "<4>", out: Vec::new() };
        out.write_all(b"a\nb\r\n").unwrap();
        assert_eq!(out.out, b"<4>a b \n");
    }
}
