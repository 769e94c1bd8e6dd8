//! The arguments that name one message or job: its id, or its address and its name.

use clap::Args;
use swarmmq_client::{MessageId, Selector};

/// One message.
#[derive(Args, Clone)]
pub(crate) struct Which {
    /// Id of the message, as `send` prints it
    #[arg(value_parser = id, required_unless_present_any = ["address", "dedup_key"], conflicts_with_all = ["address", "dedup_key"])]
    pub(crate) id: Option<MessageId>,
    /// Instead of an id: the address that it was sent to
    #[arg(long, requires = "dedup_key")]
    address: Option<String>,
    /// Instead of an id: its name in that address
    #[arg(long, value_name = "NAME", requires = "address")]
    dedup_key: Option<String>,
}

impl Which {
    pub(crate) fn selector(&self) -> Selector {
        let name = self.address.as_ref().zip(self.dedup_key.as_ref());
        self.id.map(Selector::Id).or(name.map(Selector::from)).expect("the parser requires one")
    }
}

impl std::fmt::Debug for Which {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.selector().fmt(f)
    }
}

fn id(text: &str) -> Result<MessageId, &'static str> {
    MessageId::parse(text).ok_or("an id has 32 hexadecimal digits and three numbers, with dashes")
}
