//! What the history shows a principal that may not observe the whole cluster: the steps of the
//! messages that it has sent or may read.

use swarmmq_admin::{
    access::Verb,
    history::{Body, OWN_MESSAGES_ONLY, Page, Trace, decode_events, encode_events},
};
use swarmmq_catalog::Catalog;
use swarmmq_codec::DecodeError;
use swarmmq_protocol::{
    id::{Address, GroupName, MessageId},
    mac,
};

use super::Rights;

impl Rights<'_> {
    /// Whether it may see an address with all its groups. `None`: the whole cluster.
    pub(crate) fn observes(self, address: Option<&str>) -> bool {
        self.allows(Verb::Observe, address) || self.allows(Verb::Admin, address)
    }

    /// Removes all events that are not about its messages.
    pub(crate) fn hide_events(self, catalog: &Catalog, page: &mut Page) -> Result<(), DecodeError> {
        let mut events = decode_events(page.events.clone())?;
        events.retain(|event| match &event.body {
            Body::Trace { message } | Body::Sample { message } => self.sees_step(catalog, message),
            Body::Deleted { messages, .. } => self.touch(&messages.address),
            Body::Gap { .. } => true,
            _ => false,
        });
        page.events = encode_events(&events);
        page.ran_until.clear();
        page.warnings.push(OWN_MESSAGES_ONLY.to_owned());
        Ok(())
    }

    /// A sender sees the steps of all groups, and a reader those of the groups that it may use.
    fn sees_step(self, catalog: &Catalog, step: &Trace) -> bool {
        let Ok(address) = Address::parse_any(&step.address).map(|it| it.base()) else {
            return false;
        };
        let allows = |verb| self.allows(verb, Some(address.as_str()));
        let is_own = |id: MessageId| mac::owned_by(self.name, id.producer) == id.producer;
        // Some steps know only the position of their message, and name no sender.
        let may_have_sent = allows(Verb::Publish) && step.id.is_none_or(is_own);
        let is_open = |group: GroupName| self.check_open(catalog, &address, &group).is_ok();
        let may_read =
            allows(Verb::Consume) && GroupName::parse(&step.group).ok().is_none_or(is_open);
        may_have_sent || may_read || self.observes(Some(address.as_str()))
    }
}
