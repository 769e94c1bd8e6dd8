//! Orders go through four steps by follow-ups, while nodes and workers are killed. No message has a
//! deduplication key.

use std::time::{Duration, Instant};

use swarmmq_client::{AddressOptions, Message, Options, Order, SubscribeOptions, SwarmMq};
use tokio::runtime::{Builder, Runtime};

use crate::{cluster::figures, machine::pause, nodes::Nodes};

const STEPS: [&str; 4] = ["order", "charge", "invoice", "ship"];
const KILL_PAUSE: Duration = Duration::from_secs(2);
/// Each new leader grants a full lease again. A longer one of a worker that has died together with
/// its gateway would never end while the kills last.
const LEASE: Duration = Duration::from_secs(3);
const TIME_MAX: Duration = Duration::from_mins(10);

fn runtime() -> Runtime {
    Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

/// Dropping the result ends the worker as a kill would: its connection closes without a word.
fn start_worker(options: &Options, step: usize) -> Runtime {
    let (runtime, options) = (runtime(), options.clone());
    runtime.spawn(async move {
        let client = SwarmMq::connect(options).await.unwrap();
        let consumer = client.subscribe(STEPS[step], SubscribeOptions::default()).await.unwrap();
        let worker = consumer.run(32, move |job| async move {
            if let Some(next) = STEPS.get(step + 1) {
                job.send(Message::new(*next, job.body.clone())).await?;
            }
            // The length of the work, so that kills meet jobs that have handed in a follow-up.
            tokio::time::sleep(Duration::from_millis(50)).await;
            Ok(())
        });
        worker.await.unwrap();
    });
    runtime
}

/// The group `audit` of each step keeps all that the step has stored.
async fn send_orders(client: &SwarmMq, count: u32) {
    for step in STEPS {
        let options = AddressOptions::default().attempts_max(1000).lease(LEASE);
        client.create_address(step, Order::None, options).await.unwrap();
        for group in ["default", "audit"] {
            client.create_group(step, group, None).await.unwrap();
        }
    }
    let (producer, mut pending) = (client.producer(Default::default()), Vec::new());
    for order in 0..count {
        let message = Message::new(STEPS[0], order.to_be_bytes().to_vec());
        pending.push(producer.enqueue(message).await.unwrap());
    }
    for one in pending {
        one.await.unwrap();
    }
}

/// Whether all workers have done all, and no follow-up is under way.
async fn is_done(client: &SwarmMq) -> Result<bool, swarmmq_client::Error> {
    for step in STEPS {
        let incoming = client.address_jobs(step).await?.incoming;
        let groups = client.address_info(step).await?.groups;
        if incoming > 0 || groups.iter().any(|it| it.name == "default" && it.lag_messages > 0) {
            return Ok(false);
        }
    }
    Ok(true)
}

fn run_pipeline(count: u32, kills_max: usize) {
    let (mut nodes, main) = (Nodes::up(3), runtime());
    let options = nodes.options();
    let client = main.block_on(SwarmMq::connect(options.clone())).unwrap();
    main.block_on(send_orders(&client, count));
    let mut workers = Vec::from_iter((0..STEPS.len()).map(|step| start_worker(&options, step)));

    let (began, mut kills) = (Instant::now(), 0);
    // An error is one of the outage that the latest kill has caused.
    while main.block_on(is_done(&client)) != Ok(true) {
        assert!(began.elapsed() < TIME_MAX, "{:?}", main.block_on(client.status()));
        pause(KILL_PAUSE);
        if kills == kills_max {
            continue;
        }
        let (node, step) = (kills % 3, kills % STEPS.len());
        nodes.kill(node);
        nodes.start(node);
        workers[step] = start_worker(&options, step);
        kills += 1;
    }
    figures(format_args!("{count} orders: {kills} kills of each kind in {:?}", began.elapsed()));

    nodes.wait_healthy();
    for step in STEPS {
        let stored = main.block_on(client.peek(step, None)).unwrap();
        let order = |it: &swarmmq_client::Seen| u32::from_be_bytes(it.body[..].try_into().unwrap());
        let mut orders = Vec::from_iter(stored.iter().map(order));
        orders.sort_unstable();
        assert!(orders.iter().copied().eq(0..count), "{step} has {} of {count}", orders.len());
    }
}

/// The kills end, because on a busy machine a node needs longer to start than they leave it.
#[test]
#[ignore = "long"]
fn each_order_reaches_each_step_once_while_nodes_and_workers_are_killed() {
    run_pipeline(2000, 4);
}

/// It needs the machine for itself.
mod by_hand {
    #[test]
    #[ignore = "long"]
    fn ten_thousand_orders_reach_each_step_once_with_kills_until_the_end() {
        super::run_pipeline(10_000, usize::MAX);
    }
}
