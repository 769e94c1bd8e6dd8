//! Joins the group of `recv`, and creates it unless that would surprise the user.

use std::time::Duration;

use swarmmq_client::{Address, Code, Consumer, Error, Lifetime, SubscribeOptions, SwarmMq};
use tokio::time::Instant;

use super::{RecvArgs, exec, sleep_until};
use crate::support::{
    cluster_status,
    discover::Target,
    groups,
    output::{Failure, Outcomes},
};

/// Most messages that `recv` holds at a time.
const CREDIT_MAX: u64 = 256;
/// Longest wait for the list of groups.
const GROUPS_TIME_MAX: Duration = Duration::from_secs(1);

/// Connects and subscribes. `until`: when `--timeout` is over.
pub(super) async fn run(
    args: &RecvArgs,
    target: &Target,
    connect_time: Duration,
    until: Option<Instant>,
) -> Outcomes<(SwarmMq, Consumer)> {
    let client = target.connect(connect_time).await?;
    let named = args.parsed_addresses()?;
    let name = groups::name(args.group())?;
    for address in &named {
        groups::check_start(&client, address, &name, args.from, args.discard).await?;
    }
    // The list of groups is only needed for a note, so a slow response is ignored.
    let mut missing = Vec::new();
    let listing = async {
        for address in &args.addresses {
            missing
                .extend(groups::missing(&client, address, args.group()).await.zip(Some(address)));
        }
    };
    let _slow = tokio::time::timeout(GROUPS_TIME_MAX, listing).await.is_err();
    let consumer = tokio::select! {
        biased;
        consumer = subscribe(&client, args, &named) => consumer?,
        () = sleep_until(until) => return Err(Failure::new(
            8,
            "timeout",
            format!("nothing was received: no subscription in time; {}", cluster_status::problem(&client).await),
            "`swarmmq status` shows what to do; or use a longer --timeout",
        )),
    };
    for (missing, address) in missing {
        args.lifetime.note_created(missing, address, args.group());
        if args.from.is_none() && args.lifetime.lifetime() != Lifetime::Temporary {
            missing.note_backlog(address, args.group());
        }
    }
    Ok((client, consumer))
}

async fn subscribe(client: &SwarmMq, args: &RecvArgs, named: &[Address]) -> Outcomes<Consumer> {
    let lifetime = args.lifetime.lifetime();
    if lifetime == Lifetime::Temporary && args.from.is_none() {
        groups::check_temporary(client, named, args.discard).await?;
    }
    if lifetime == Lifetime::Permanent && args.group.is_none() {
        // Joining comes before the check, because it needs no majority in the cluster shard.
        match client.subscribe_all(&args.addresses, options(args).create(false)).await {
            Err(Error::Failed { code: Code::GroupRemoved | Code::AddressRemoved, .. }) => {}
            joined => return Ok(joined?),
        }
        let name = groups::name(args.group())?;
        groups::check_unnamed(client, named, &name).await?;
    }
    Ok(client.subscribe_all(&args.addresses, options(args)).await?)
}

fn options(args: &RecvArgs) -> SubscribeOptions {
    let credit_max =
        if args.exec.is_some() { (args.parallel + exec::NOT_RUN_MAX).into() } else { CREDIT_MAX };
    SubscribeOptions::default()
        .lifetime(args.lifetime.lifetime())
        .group(args.group())
        .start(args.from)
        // The checks of the command have refused what the user does not allow.
        .discard(true)
        // Messages are dropped only when `recv` stops, which is no fault of theirs.
        .retry_dropped(false)
        // A run would take messages beyond the count.
        .prefetch((args.exec.is_some() && args.number.is_some()).then_some(0))
        .credit_messages(args.left(0).clamp(1, credit_max) as u32)
}
