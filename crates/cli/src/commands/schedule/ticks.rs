//! The options that both kinds of schedules have: their zone, and the message of their ticks.

use std::{fmt, time::Duration};

use clap::Args;
use swarmmq_client::{Message, Priority};

use crate::support::{addresses, output::Outcomes, parse};

/// Options of the ticks.
#[derive(Args, Clone, Default, PartialEq, Eq)]
pub(crate) struct TickArgs {
    /// Time zone of the expression, e.g. Europe/Berlin [default: UTC]
    #[arg(long, value_name = "ZONE")]
    time_zone: Option<String>,
    /// Key of the messages
    #[arg(long)]
    key: Option<String>,
    /// Header, encrypted together with the message; may be repeated
    #[arg(long = "header", value_name = "NAME=VALUE", value_parser = parse::header)]
    headers: Vec<(String, String)>,
    /// Let each message expire this long after its tick, unless a consumer has it by then
    #[arg(long, value_name = "DURATION", value_parser = parse::retention)]
    ttl: Option<Duration>,
    /// high, normal or low; for addresses with order `key` or `none`
    #[arg(long, default_value = "normal", value_parser = parse::priority)]
    priority: Priority,
}

impl TickArgs {
    pub(super) fn zone(&self) -> &str {
        self.time_zone.as_deref().unwrap_or("UTC")
    }

    pub(super) fn message(&self, address: &str, body: &str) -> Outcomes<Message> {
        addresses::sendable(address)?;
        let mut message = Message::new(address, body.to_owned()).priority(self.priority);
        message.key = self.key.clone().map(Into::into);
        let headers = self.headers.iter().map(|(name, value)| (name.clone(), value.clone().into()));
        message.headers.extend(headers);
        message.delivery.ttl = self.ttl;
        Ok(message)
    }
}

impl fmt::Debug for TickArgs {
    /// Omits key and headers, which must not reach logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TickArgs").field("time_zone", &self.time_zone).finish_non_exhaustive()
    }
}
