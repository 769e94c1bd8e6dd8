//! The queues that front ends copy messages to, and who may name one.
//!
//! A topic can deliver to the queue of another prefix. ARNs have no prefix, so `Subscribe` finds it
//! and stores it with the subscription.

use std::collections::BTreeSet;

use swarmmq_client::{Address, PublicKey};

use crate::{
    call::Call,
    error::{self, Fault, Result, bad, no_queue},
    names::{self, Service::Sqs},
    tenant::Tenant,
};

/// A queue that gets copies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    /// `None`: the prefix of its source.
    pub(crate) prefix: Option<String>,
    pub(crate) name: String,
}

impl Target {
    /// A queue of the same prefix as its source.
    pub(crate) fn own(name: impl Into<String>) -> Self {
        Self { prefix: None, name: name.into() }
    }
}

impl Tenant {
    pub(crate) fn address_of_target(&self, target: &Target) -> Result<String> {
        match &target.prefix {
            None => self.address_of(Sqs, &target.name),
            Some(prefix) => names::address_of(prefix, Sqs, &target.name).ok_or_else(no_queue),
        }
    }

    /// Fails unless `target` exists. One of this prefix may have been deleted a second ago.
    pub(crate) async fn find_target(&self, target: &Target) -> Result<()> {
        if target.prefix.is_none() {
            return self.cached(Sqs, &target.name).await.map(drop);
        }
        self.client.metadata(&self.address_of_target(target)?).await?;
        Ok(())
    }

    /// Fails unless `writer`, or else this principal, may lead messages to each of these queues.
    /// Front ends forward with their own keys, so a definition must not lead them elsewhere
    /// (promise P4).
    ///
    /// An administrator of a queue may. For another prefix `publish` is enough, but only the writer
    /// itself knows that it has that rule, so no other principal forwards for it.
    pub(crate) async fn check_targets(
        &self,
        writer: Option<&PublicKey>,
        targets: impl IntoIterator<Item = Target>,
    ) -> Result<()> {
        let keys = self.client.keys().await?;
        let own = keys.keyring().private_key().public();
        let writer = writer.copied().unwrap_or(own);
        for target in targets {
            let address = self.address_of_target(&target)?;
            let is_foreign = target.prefix.is_some();
            let publishes =
                writer == own && Address::parse(&address).is_ok_and(|it| keys.can_seal(&it));
            let is_allowed = keys.is_administrator(&writer, &address) || is_foreign && publishes;
            if !is_allowed {
                let verb = if is_foreign { "publish" } else { "admin" };
                let why =
                    format!("Messages go on to {address}, so this needs the rule {verb} for it.");
                return Err(error::DENIED.because(why));
            }
        }
        Ok(())
    }
}

impl Call<'_> {
    /// The prefix of the queue `name` that `Subscribe` has got as `arn`. `None`: the caller's own.
    ///
    /// It asks only as the caller, so no tenant learns of queues that its rules do not cover.
    pub(crate) async fn prefix_of_queue(&self, arn: &str, name: &str) -> Result<Option<String>> {
        if let Some(prefix) = names::prefix_in_arn(arn) {
            let prefix = Some(prefix.to_owned()).filter(|it| *it != self.tenant.prefix);
            if prefix.is_some() {
                self.check_foreign(&Target { prefix: prefix.clone(), name: name.to_owned() })
                    .await?;
            }
            return Ok(prefix);
        }
        let others = self.other_prefixes();
        if others.is_empty() || self.has_queue(&Target::own(name)).await? {
            return Ok(None);
        }
        let mut found = Vec::new();
        for prefix in others {
            let target = Target { prefix: Some(prefix), name: name.to_owned() };
            let may_deliver = self.tenant.check_targets(None, [target.clone()]).await.is_ok();
            if may_deliver && self.has_queue(&target).await? {
                found.extend(target.prefix);
            }
        }
        let own = &self.tenant.prefix;
        match &found[..] {
            [_] => Ok(found.pop()),
            [] => Err(error::DENIED.because(format!(
                "The prefix {own} has no queue {name}, and this principal may publish to no such queue of another prefix. Create the queue, or allow publish for it."
            ))),
            [first, ..] => Err(bad(format!(
                "Endpoint Reason: several prefixes have a queue {name}. Name one in the place of the account, as in prefix={first}"
            ))),
        }
    }

    async fn check_foreign(&self, target: &Target) -> Result<()> {
        let address = self.tenant.address_of_target(target)?;
        Address::parse(&address).map_err(|_| bad("SQS endpoint ARN"))?;
        self.tenant.check_targets(None, [target.clone()]).await?;
        match self.has_queue(target).await? {
            true => Ok(()),
            false => Err(bad(format!("Endpoint Reason: there is no queue at {address}"))),
        }
    }

    async fn has_queue(&self, target: &Target) -> Result<bool> {
        match self.tenant.find_target(target).await {
            Ok(()) => Ok(true),
            Err(Fault { kind: error::NO_QUEUE | error::DENIED, .. }) => Ok(false),
            Err(fault) => Err(fault),
        }
    }

    /// The prefixes that this front end serves beside that of the caller.
    fn other_prefixes(&self) -> BTreeSet<String> {
        let Some(callers) = self.callers else { return BTreeSet::new() };
        let callers = callers.borrow();
        let all = callers.tenants().into_iter().map(|tenant| tenant.prefix.clone());
        all.filter(|prefix| *prefix != self.tenant.prefix).collect()
    }
}
