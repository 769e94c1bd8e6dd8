//! What is declared of exchanges and queues, its bytes, and which arguments can be honoured.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use swarmmq_codec::{record, variants};

use crate::error::{Error, Refusal};

/// Arguments and headers by their names.
pub type Table = BTreeMap<String, Value>;

/// The arguments of a queue that a second declaration must repeat.
const COMPARED: [&str; 7] = [
    "x-expires",
    "x-message-ttl",
    "x-dead-letter-exchange",
    "x-dead-letter-routing-key",
    "x-max-priority",
    "x-overflow",
    "x-queue-mode",
];
/// The arguments of a queue that change what RabbitMQ delivers, and have no counterpart here.
const UNSUPPORTED: [&str; 4] =
    ["x-max-length", "x-max-length-bytes", "x-single-active-consumer", "x-delivery-limit"];

variants! {
    /// The value of an argument or a header, as far as routing needs it.
    #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub enum Value {
        /// No value. In a binding, it matches any.
        Void = 0,
        /// A boolean.
        Flag(bool) = 1,
        /// An integer of any width.
        Integer(i64) = 2,
        /// A string.
        Text(String) = 3,
        /// Any other value, as a text that equal values share.
        Other(String) = 4,
    }
}

variants! {
    /// How an exchange compares messages with its bindings.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum ExchangeKind {
        /// The routing key is that of the binding.
        Direct = 1,
        /// Every binding matches.
        Fanout = 2,
        /// The routing key matches the pattern of the binding.
        Topic = 3,
        /// The headers match the arguments of the binding.
        Headers = 4,
    }
}

record! {
    /// What a program declares of an exchange.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct ExchangeOptions {
        /// Its type.
        pub kind: ExchangeKind,
        /// Only compared with other declarations: every exchange outlasts a restart.
        pub is_durable: bool,
        /// It ends with its last binding.
        pub is_auto_delete: bool,
        /// The exchange that gets what this one cannot route.
        pub alternate: Option<String>,
    }
}

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(crate) struct Exchange {
        pub(crate) name: String,
        /// Tells it from an earlier exchange of its name, whose bindings may still be stored.
        pub(crate) id: u64,
        pub(crate) options: ExchangeOptions,
        /// Only kept for an exchange that ends with its last binding.
        pub(crate) was_bound: bool,
    }
}

record! {
    /// What a program declares of a queue.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct QueueOptions {
        /// Only compared with other declarations: every queue outlasts a restart.
        pub is_durable: bool,
        /// Only the connection that declares it may use it, and it ends with that.
        pub is_exclusive: bool,
        /// It ends with its last consumer, once it has had one.
        pub is_auto_delete: bool,
        /// Such as `x-message-ttl`.
        pub arguments: Table,
    }
}

record! {
    #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub(crate) struct Binding {
        /// The [`Exchange::id`].
        pub(crate) exchange: u64,
        pub(crate) routing_key: String,
        pub(crate) arguments: Table,
    }
}

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(crate) struct Queue {
        pub(crate) name: String,
        pub(crate) options: QueueOptions,
        /// Id of the connection to which it is exclusive.
        pub(crate) owner: Option<u64>,
        pub(crate) bindings: BTreeSet<Binding>,
    }
}

variants! {
    /// What the metadata of an address holds.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(crate) enum Definition {
        Exchange(Exchange) = 1,
        Queue(Queue) = 2,
    }
}

/// Where a queue sends the messages that its consumers reject.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadLetterTarget {
    /// `x-dead-letter-exchange`.
    pub exchange: String,
    /// `x-dead-letter-routing-key`. `None`: that of the message.
    pub routing_key: Option<String>,
}

impl ExchangeKind {
    /// The kind with this name in AMQP.
    pub fn parse(name: &str) -> Result<Self, Error> {
        match name {
            "direct" => Ok(Self::Direct),
            "fanout" => Ok(Self::Fanout),
            "topic" => Ok(Self::Topic),
            "headers" => Ok(Self::Headers),
            _ => Err(Refusal::PreconditionFailed.because(format!(
                "unknown exchange type '{name}'; there are direct, fanout, topic and headers"
            ))),
        }
    }
}

impl Exchange {
    /// The exchanges that every virtual host has. No drawn id is as low as theirs.
    pub(crate) fn predeclared() -> impl Iterator<Item = Self> {
        let all = [
            (1, "amq.direct", ExchangeKind::Direct),
            (2, "amq.fanout", ExchangeKind::Fanout),
            (3, "amq.topic", ExchangeKind::Topic),
            (4, "amq.headers", ExchangeKind::Headers),
            (5, "amq.match", ExchangeKind::Headers),
        ];
        all.into_iter().map(|(id, name, kind)| {
            let options =
                ExchangeOptions { kind, is_durable: true, is_auto_delete: false, alternate: None };
            Self { name: name.to_owned(), id, options, was_bound: false }
        })
    }

    /// Whether it has ended if no binding is left.
    pub(crate) fn needs_a_binding(&self) -> bool {
        self.options.is_auto_delete && self.was_bound
    }

    pub(crate) fn check_equivalent(&self, given: &ExchangeOptions) -> Result<(), Error> {
        let own = &self.options;
        let differences = [
            ("type", own.kind != given.kind),
            ("durable", own.is_durable != given.is_durable),
            ("auto_delete", own.is_auto_delete != given.is_auto_delete),
            ("alternate-exchange", own.alternate != given.alternate),
        ];
        check_same("exchange", &self.name, differences)
    }
}

impl QueueOptions {
    /// Refuses arguments that are invalid, or that would be ignored although they mean something.
    pub(crate) fn check(&self) -> Result<(), Error> {
        let is_set = |name: &&str| {
            self.arguments.get(*name).is_some_and(|value| *value != Value::Flag(false))
        };
        if let Some(name) = UNSUPPORTED.into_iter().find(is_set) {
            let why = format!("SwarmMQ has no queue argument '{name}'; leave it out");
            return Err(Refusal::NotImplemented.because(why));
        }
        if self.text("x-queue-type") == Some("stream") {
            return Err(Refusal::NotImplemented.because("SwarmMQ has no streams"));
        }
        if is_set(&"x-message-ttl") && is_set(&"x-dead-letter-exchange") {
            let why = "SwarmMQ sends no expired message to 'x-dead-letter-exchange'; leave out \
                       that or 'x-message-ttl', and delay a task with its countdown";
            return Err(Refusal::NotImplemented.because(why));
        }
        for (name, least) in [("x-expires", 1), ("x-message-ttl", 0)] {
            match self.arguments.get(name) {
                None => {}
                Some(Value::Integer(millis)) if *millis >= least => {}
                Some(_) => {
                    let why = format!("invalid arg '{name}': it is an integer from {least} on");
                    return Err(Refusal::PreconditionFailed.because(why));
                }
            }
        }
        Ok(())
    }

    /// Time without use after which the queue ends.
    pub(crate) fn expires(&self) -> Option<Duration> {
        self.duration("x-expires")
    }

    /// Time after which a waiting message expires.
    pub(crate) fn message_ttl(&self) -> Option<Duration> {
        self.duration("x-message-ttl")
    }

    /// Whether the queue can end by itself.
    pub(crate) fn is_ephemeral(&self) -> bool {
        self.is_exclusive || self.is_auto_delete || self.expires().is_some()
    }

    /// Where rejected messages go. `None`: they become dead letters of the address.
    pub fn dead_letter_target(&self) -> Option<DeadLetterTarget> {
        let exchange = self.text("x-dead-letter-exchange")?.to_owned();
        let routing_key = self.text("x-dead-letter-routing-key").map(str::to_owned);
        Some(DeadLetterTarget { exchange, routing_key })
    }

    fn duration(&self, name: &str) -> Option<Duration> {
        let Value::Integer(millis) = self.arguments.get(name)? else { return None };
        Some(Duration::from_millis(millis.unsigned_abs()))
    }

    fn text(&self, name: &str) -> Option<&str> {
        let Value::Text(text) = self.arguments.get(name)? else { return None };
        Some(text)
    }
}

impl Queue {
    /// An address that nobody has declared, such as one that an operator has created.
    pub(crate) fn undeclared(name: &str) -> Self {
        let options = QueueOptions { is_durable: true, ..QueueOptions::default() };
        Self { name: name.to_owned(), options, owner: None, bindings: BTreeSet::new() }
    }

    pub(crate) fn check_equivalent(&self, given: &QueueOptions) -> Result<(), Error> {
        let own = &self.options;
        if own.is_exclusive != given.is_exclusive {
            return Err(self.locked());
        }
        let flags = [
            ("durable", own.is_durable != given.is_durable && !own.is_exclusive),
            ("auto_delete", own.is_auto_delete != given.is_auto_delete),
        ];
        let differs = |name| (name, own.arguments.get(name) != given.arguments.get(name));
        check_same("queue", &self.name, flags.into_iter().chain(COMPARED.map(differs)))
    }

    pub(crate) fn locked(&self) -> Error {
        Refusal::ResourceLocked.because(format!(
            "cannot obtain exclusive access to locked queue '{}': another connection has declared \
             it, or with another value of 'exclusive'",
            self.name
        ))
    }
}

impl Definition {
    /// Whether publishers need it. Each caller with the backend `rpc://` has a queue that they do
    /// not need.
    pub(crate) fn is_watched(&self) -> bool {
        match self {
            Self::Exchange(_) => true,
            Self::Queue(queue) => !queue.bindings.is_empty() || queue.options.is_durable,
        }
    }
}

/// Refuses a declaration for the first of these options that differs.
fn check_same<'a>(
    what: &str,
    name: &str,
    differences: impl IntoIterator<Item = (&'a str, bool)>,
) -> Result<(), Error> {
    match differences.into_iter().find(|(_, differs)| *differs) {
        None => Ok(()),
        Some((option, _)) => Err(Refusal::PreconditionFailed.because(format!(
            "inequivalent arg '{option}' for {what} '{name}'; declare it as it is, or delete it first"
        ))),
    }
}
