//! Reads the state of a cluster, and counts the messages that a plan would remove.

use std::collections::BTreeMap;

use futures_util::TryStreamExt;
use swarmmq_admin::access::{AccessRequest, PrincipalInfo};
use swarmmq_client::{AdminRequest, AdminResponse, Code, SwarmMq};
use swarmmq_definitions::{AddressAction, Definitions, State, Step, addresses_to_read};
use swarmmq_protocol::{id::Address, limits::ADDRESS_PAGE_MAX};

use super::jobs::{self, Messages};
use crate::support::{
    address_change::losses,
    addresses::{SoFar, address, count, dead_letter_count, info},
    definitions::file_failure,
    output::{Outcomes, note},
    own_settings, parse,
    pipeline::pipelined,
    reasons::unexpected,
    settings,
};

/// Everything that the principal administers or sees.
pub(super) async fn whole(client: &SwarmMq, opened: Messages<'_>) -> Outcomes<State> {
    let listed = list(client).await?;
    note_metadata(client, &listed).await?;
    let mut state = State::default();
    add_addresses(client, &mut state, listed).await?;
    jobs::add(client, &mut state, opened).await?;
    for (address, group) in state.paused_at(parse::now()) {
        note(format!("warning: group {group} of {address} is paused, which a file does not say"));
    }
    add_access_and_settings(client, &mut state, &Definitions::default()).await?;
    Ok(state)
}

/// Warns if addresses have definitions that only the program which made them can write.
async fn note_metadata(client: &SwarmMq, listed: &[Address]) -> Outcomes<()> {
    let plain = listed.iter().filter(|it| !it.is_reserved() && !it.is_dead_letter());
    let requests = plain.map(|address| async move {
        let response = client.admin(AdminRequest::MetadataGet { address: address.clone() }).await;
        let found = unless_refused(response.map_err(Into::into), Code::NoSuchAddress)?.flatten();
        let has_some = matches!(found, Some(AdminResponse::Metadata(it)) if !it.content.is_empty());
        Outcomes::Ok(has_some.then_some(address))
    });
    let found: Vec<Option<&Address>> = pipelined(requests).try_collect().await?;
    let found = Vec::from_iter(found.into_iter().flatten());
    if let Some(first) = found.first() {
        note(format!(
            "warning: this lacks the attributes, subscriptions and bindings that SQS, SNS or Celery keep at {} of the addresses, such as {first}\n  next: in another cluster, let their programs create those queues before `apply`",
            found.len()
        ));
    }
    Ok(())
}

/// What a plan for `file` depends on. It needs rules only for what `file` has tables for, and lacks
/// the rest without them.
pub(super) async fn for_file(client: &SwarmMq, file: &Definitions) -> Outcomes<State> {
    let listed = list(client).await?;
    let needed = addresses_to_read(file, &listed).map_err(file_failure)?;
    let mut state = State::new(listed, own_settings::below(client, &address(">")?).await?);
    add_addresses(client, &mut state, needed).await?;
    jobs::add(client, &mut state, Messages::Of(file)).await?;
    add_access_and_settings(client, &mut state, file).await?;
    Ok(state)
}

async fn list(client: &SwarmMq) -> Outcomes<Vec<Address>> {
    let listed = client.list_below(&address(">")?).await?;
    Ok(listed.into_iter().map(|(address, _)| address).collect())
}

/// Adds those of `addresses` that exist. The shards are asked too: a group counts only once they
/// have it, so that a further `apply` completes an interrupted creation.
async fn add_addresses(
    client: &SwarmMq,
    state: &mut State,
    addresses: impl IntoIterator<Item = Address>,
) -> Outcomes<()> {
    let describe = |address| async move {
        unless_refused(SoFar::of(client, &address).await, Code::NoSuchAddress)
    };
    let mut described = std::pin::pin!(pipelined(addresses.into_iter().map(describe)));
    while let Some(found) = described.try_next().await? {
        if let Some(SoFar { info, .. }) = found {
            state.add_address(&info);
        }
    }
    Ok(())
}

async fn add_access_and_settings(
    client: &SwarmMq,
    state: &mut State,
    file: &Definitions,
) -> Outcomes<()> {
    let principals = match file.has_principals() {
        true => Some(principals(client).await?),
        false => unless_refused(principals(client).await, Code::NotAllowed)?,
    };
    // Only those who may list principals may change settings.
    if principals.is_some() || file.has_settings() {
        for setting in settings::current_report(client).await?.settings {
            state.add_setting(setting);
        }
    }
    for principal in principals.iter().flatten() {
        state.add_principal(principal);
    }
    if principals.is_some() {
        add_closed_groups(client, state).await?;
    }
    Ok(())
}

async fn add_closed_groups(client: &SwarmMq, state: &mut State) -> Outcomes<()> {
    let mut after = None;
    loop {
        let response = client.admin(AdminRequest::ClosedGroups { after }).await;
        // A node that does not know the request has no closed groups.
        let page = match unless_refused(response.map_err(Into::into), Code::Version)? {
            Some(Some(AdminResponse::ClosedGroups(page))) => page,
            Some(_) => return Err(unexpected()),
            None => return Ok(()),
        };
        for ((address, group), principal) in &page {
            state.add_closed_group(address, group, principal);
        }
        if page.len() < ADDRESS_PAGE_MAX {
            return Ok(());
        }
        after = page.last().map(|(last, _)| last.clone());
    }
}

async fn principals(client: &SwarmMq) -> Outcomes<Vec<PrincipalInfo>> {
    match client.admin(AdminRequest::Access(AccessRequest::List)).await? {
        Some(AdminResponse::Principals(all)) => Ok(all),
        _ => Err(unexpected()),
    }
}

/// `None`: the request was refused with `code`.
fn unless_refused<T>(result: Outcomes<T>, code: Code) -> Outcomes<Option<T>> {
    match result {
        Err(failure) if failure.code == code.text() => Ok(None),
        result => result.map(Some),
    }
}

/// Takes the removals out of `steps` that the principal may not make: what it sees and does not
/// administer belongs to others. Returns the messages that each other one takes, by its command.
pub(super) async fn count_removals(
    client: &SwarmMq,
    steps: &mut Vec<Step>,
) -> Outcomes<BTreeMap<String, u64>> {
    let requests = steps.iter().filter(|step| step.removes_messages()).map(|step| async move {
        let count = unless_refused(count_removed(client, step).await, Code::NotAllowed)?;
        Outcomes::Ok(count.map(|count| (step.to_string(), count)))
    });
    let counts: Vec<Option<(String, u64)>> = pipelined(requests).try_collect().await?;
    let counts = BTreeMap::from_iter(counts.into_iter().flatten());
    steps.retain(|step| !step.removes_messages() || counts.contains_key(&step.to_string()));
    Ok(counts)
}

/// The messages that a removal takes with an address, or that its group has still to get.
async fn count_removed(client: &SwarmMq, removal: &Step) -> Outcomes<u64> {
    match removal {
        Step::Group(address, group, _) => {
            let request = AdminRequest::GroupRemove {
                address: address.clone(),
                group: group.clone(),
                dry_run: true,
            };
            Ok(count(client, request).await? + info(client, address).await?.delayed)
        }
        Step::Address(address, _) => {
            let request = AdminRequest::AddressRemove { address: address.clone(), dry_run: true };
            Ok(count(client, request).await? + dead_letter_count(client, address).await?)
        }
        Step::Setting(_) | Step::Access(..) | Step::KeepRecords(..) | Step::Schedule(..) => Ok(0),
    }
}

/// What the changed settings of `steps` would delete, in words, by their commands.
pub(super) async fn find_losses(
    client: &SwarmMq,
    steps: &[Step],
) -> Outcomes<BTreeMap<String, String>> {
    let requests = steps.iter().filter_map(|step| {
        let Step::Address(address, AddressAction::Set { settings, .. }) = step else { return None };
        Some(async move {
            // The dead letters of an address that the plan creates.
            let found =
                unless_refused(losses(client, address, settings).await, Code::NoSuchAddress)?;
            let found = found.filter(|actions| !actions.is_empty());
            Outcomes::Ok(found.map(|actions| (step.to_string(), actions.join(", and "))))
        })
    });
    let found: Vec<Option<(String, String)>> = pipelined(requests).try_collect().await?;
    Ok(found.into_iter().flatten().collect())
}
