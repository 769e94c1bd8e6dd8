//! Exchanges and queues on a cluster in memory, in virtual time. Each host is another process.

use std::time::Duration;

use swarmmq_client::{Bytes, Consumer, Due, Producer, StartAt, SubscribeOptions, SwarmMq};
use swarmmq_exchange::{
    Connection, DeleteIf, Error, ExchangeKind, ExchangeOptions, Publication, QueueOptions, Refusal,
    Table, Value, VirtualHost, Withdrawn,
};
use swarmmq_testing::TestCluster;

/// Longer than a queue outlasts its last subscription.
const LONG: Duration = Duration::from_secs(25);

struct Process {
    client: SwarmMq,
    host: VirtualHost,
    queues: Connection,
    producer: Producer,
}

impl Process {
    async fn start(cluster: &TestCluster) -> Self {
        let client = SwarmMq::connect(cluster.options().sends_create(false)).await.unwrap();
        let host = VirtualHost::new(client.clone(), "v").unwrap();
        let queues = Connection::new(host.clone());
        let producer = client.producer(Default::default());
        Self { client, host, queues, producer }
    }

    /// Declares the topic exchange `news`, and a queue that is bound to it.
    async fn declare(&self, queue: &str, options: QueueOptions, pattern: &str) {
        self.host.declare_exchange("news", topic()).await.unwrap();
        self.queues.declare_queue(queue, options).await.unwrap();
        self.queues.bind(queue, "news", pattern, Table::new()).await.unwrap();
    }

    async fn send(&self, publication: Publication) -> Result<usize, Error> {
        self.host.publish(&self.producer, publication).await?.await
    }

    /// The number of queues that have stored it.
    async fn publish(&self, routing_key: &str) -> usize {
        self.send(news(routing_key)).await.unwrap()
    }

    async fn consume(&self, queue: &str) -> Consumer {
        let (options, _) = self.queues.inspect_queue(queue).await.unwrap();
        let address = self.host.address_of(queue);
        let one_at_a_time = SubscribeOptions::default().prefetch(0);
        let consumer = self.client.subscribe(address.as_str(), one_at_a_time).await.unwrap();
        self.queues.consumer_began(queue, &options).await.unwrap();
        consumer
    }

    async fn messages(&self, queue: &str) -> Result<u64, Refusal> {
        Ok(self.queues.inspect_queue(queue).await.map_err(refusal)?.1.messages)
    }

    async fn has_address(&self, queue: &str) -> bool {
        self.client.addresses().await.unwrap().contains(&self.host.address_of(queue).to_string())
    }
}

fn refusal(error: Error) -> Refusal {
    let Error::Refused(refusal, _) = error else { panic!("{error}") };
    refusal
}

fn topic() -> ExchangeOptions {
    let kind = ExchangeKind::Topic;
    ExchangeOptions { kind, is_durable: true, is_auto_delete: false, alternate: None }
}

fn news(routing_key: &str) -> Publication {
    let body = Bytes::from(routing_key.to_owned());
    Publication {
        exchange: "news".into(),
        routing_key: routing_key.into(),
        body,
        ..Default::default()
    }
}

fn durable() -> QueueOptions {
    QueueOptions { is_durable: true, ..Default::default() }
}

fn auto_delete() -> QueueOptions {
    QueueOptions { is_auto_delete: true, ..Default::default() }
}

fn exclusive() -> QueueOptions {
    QueueOptions { is_exclusive: true, ..Default::default() }
}

fn with_argument(name: &str, value: i64) -> QueueOptions {
    QueueOptions { arguments: Table::from([(name.into(), Value::Integer(value))]), ..durable() }
}

async fn two_processes() -> (TestCluster, Process, Process) {
    let cluster = TestCluster::start().await;
    let first = Process::start(&cluster).await;
    let second = Process::start(&cluster).await;
    (cluster, first, second)
}

#[tokio::test(start_paused = true)]
async fn a_binding_counts_at_once_for_a_publisher_that_has_a_copy_of_the_routes() {
    let (_cluster, worker, caller) = two_processes().await;
    worker.declare("work", durable(), "order.#").await;
    assert_eq!(caller.publish("invoice.new").await, 0);
    let began = tokio::time::Instant::now();

    worker.queues.bind("work", "news", "invoice.#", Table::new()).await.unwrap();
    worker.queues.bind("work", "news", "*.new", Table::new()).await.unwrap();
    assert_eq!(caller.publish("invoice.new").await, 1);
    worker.queues.unbind("work", "news", "order.#", Table::new()).await.unwrap();
    assert_eq!(caller.publish("order.paid").await, 0);

    assert_eq!(worker.messages("work").await, Ok(1));
    assert!(began.elapsed() < Duration::from_secs(1), "no change has waited for a lapse");
}

#[tokio::test(start_paused = true)]
async fn a_publisher_reaches_more_queues_than_an_address_can_have_groups() {
    let (_cluster, worker, caller) = two_processes().await;
    for number in 0..110 {
        worker.declare(&format!("worker {number}"), exclusive(), "#").await;
    }
    assert_eq!(caller.publish("ping").await, 110);
}

#[tokio::test(start_paused = true)]
async fn a_new_queue_or_exchange_has_none_of_the_bindings_of_an_earlier_one() {
    let (_cluster, worker, caller) = two_processes().await;
    worker.declare("work", durable(), "#").await;
    assert_eq!(caller.publish("a").await, 1);

    assert_eq!(worker.queues.delete_queue("work", DeleteIf::default()).await, Ok(1));
    worker.queues.declare_queue("work", durable()).await.unwrap();
    assert_eq!(caller.publish("b").await, 0);

    worker.declare("work", durable(), "#").await;
    worker.host.delete_exchange("news", false).await.unwrap();
    assert_eq!(caller.send(news("c")).await.map_err(refusal), Err(Refusal::NotFound));
    worker.host.declare_exchange("news", topic()).await.unwrap();
    assert_eq!(caller.publish("d").await, 0);
}

#[tokio::test(start_paused = true)]
async fn an_auto_delete_queue_keeps_its_messages_until_it_has_had_a_consumer_and_lost_it() {
    let (cluster, worker, caller) = two_processes().await;
    worker.declare("events", auto_delete(), "#").await;
    caller.publish("first").await;
    cluster.advance(LONG).await;
    let _consumer = worker.consume("events").await;
    cluster.advance(LONG).await;
    assert_eq!(caller.messages("events").await, Ok(1));

    worker.client.close().await;

    cluster.advance(LONG).await;
    assert_eq!(caller.messages("events").await, Err(Refusal::NotFound));
    assert_eq!(caller.publish("late").await, 0);
}

#[tokio::test(start_paused = true)]
async fn an_auto_delete_queue_that_is_declared_after_its_consumer_died_waits_for_the_next() {
    let (cluster, worker, caller) = two_processes().await;
    worker.declare("work", auto_delete(), "#").await;
    let _consumer = worker.consume("work").await;
    worker.client.close().await;

    caller.declare("work", auto_delete(), "#").await;
    caller.publish("task").await;

    cluster.advance(LONG).await;
    assert_eq!(caller.messages("work").await, Ok(1));
}

#[tokio::test(start_paused = true)]
async fn an_auto_delete_queue_ends_at_once_with_its_last_consumer_and_no_other() {
    let (_cluster, first, second) = two_processes().await;
    first.declare("work", auto_delete(), "#").await;
    let consumers =
        [(&first, first.consume("work").await), (&second, second.consume("work").await)];
    let mut left = Vec::new();
    for (process, consumer) in consumers {
        consumer.close().await;
        process.queues.consumer_ended("work", 0).await.unwrap();
        left.push(process.messages("work").await);
    }
    assert_eq!(left, [Ok(0), Err(Refusal::NotFound)]);
}

#[tokio::test(start_paused = true)]
async fn an_exclusive_queue_is_locked_while_its_owner_lives_and_ends_with_it() {
    let (cluster, owner, other) = two_processes().await;
    owner.declare("closed", exclusive(), "#").await;
    let killed = Process::start(&cluster).await;
    killed.declare("killed", exclusive(), "#").await;
    killed.declare("taken over", exclusive(), "#").await;
    other.publish("a").await;
    cluster.restart().await;
    cluster.advance(LONG).await;
    assert_eq!(owner.messages("closed").await, Ok(1));
    assert_eq!(other.messages("closed").await, Err(Refusal::ResourceLocked));
    // RabbitMQ looks for the exchange first.
    other.queues.unbind("closed", "missing", "#", Table::new()).await.unwrap();

    owner.queues.close().await.unwrap();
    killed.client.close().await;

    assert!(!other.has_address("closed").await);
    let (_, counts) = other.queues.declare_queue("taken over", exclusive()).await.unwrap();
    assert_eq!((counts.messages, other.messages("taken over").await), (0, Ok(0)));
    cluster.advance(LONG).await;
    assert!(!other.has_address("killed").await);
    assert_eq!(other.publish("b").await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_queue_with_x_expires_lasts_while_it_is_declared_again() {
    let (cluster, caller, _) = two_processes().await;
    let options = with_argument("x-expires", 20_000);
    caller.declare("results", options.clone(), "#").await;
    caller.publish("a").await;
    for _ in 0..4 {
        cluster.advance(Duration::from_secs(19)).await;
        let (_, counts) = caller.queues.declare_queue("results", options.clone()).await.unwrap();
        assert_eq!(counts.messages, 1);
    }
    cluster.advance(2 * LONG).await;
    assert!(!caller.has_address("results").await);
}

#[tokio::test(start_paused = true)]
async fn a_declaration_that_differs_or_cannot_be_honoured_changes_nothing() {
    let (cluster, worker, other) = two_processes().await;
    worker.declare("work", durable(), "#").await;
    worker.publish("task").await;
    for (options, expected) in [
        (auto_delete(), Refusal::PreconditionFailed),
        (exclusive(), Refusal::ResourceLocked),
        (with_argument("x-message-ttl", 1), Refusal::PreconditionFailed),
        (with_argument("x-max-length", 1), Refusal::NotImplemented),
    ] {
        let refused = other.queues.declare_queue("work", options).await;
        assert_eq!(refused.map_err(refusal), Err(expected));
    }
    cluster.advance(LONG).await;
    assert_eq!(worker.messages("work").await, Ok(1));
}

#[tokio::test(start_paused = true)]
async fn an_address_from_before_becomes_a_queue_with_its_messages() {
    let (_cluster, worker, _) = two_processes().await;
    worker.client.create_group("v.work", "default", Some(StartAt::Oldest)).await.unwrap();
    let direct = Publication { exchange: String::new(), ..news("work") };
    assert_eq!(worker.send(direct).await, Ok(1));

    let (_, counts) = worker.queues.declare_queue("work", durable()).await.unwrap();

    assert_eq!(counts.messages, 1);
    let settings = worker.client.address_info("v.work").await.unwrap().options;
    assert_eq!(settings.dedup_window, Some(Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn messages_with_one_name_are_all_stored_and_those_that_wait_can_be_withdrawn() {
    let (_cluster, worker, caller) = two_processes().await;
    worker.declare("work", durable(), "#").await;
    let names = vec![Bytes::from("a"), Bytes::from("b"), Bytes::from("c")];
    for key in ["held", "ready", "delayed", "without a name"] {
        let mut publication = Publication { names: names.clone(), ..news(key) };
        publication.delivery.due = (key == "delayed").then_some(Due::After(LONG));
        assert_eq!(caller.send(publication).await, Ok(1));
    }
    let mut consumer = worker.consume("work").await;
    let held = consumer.next().await.unwrap().unwrap();

    let withdrawn = caller.host.withdraw(&names).await.unwrap();

    let expected = |body: &'static str| Withdrawn { queue: "work".into(), body: body.into() };
    assert_eq!(withdrawn, [expected("ready"), expected("delayed")]);
    assert_eq!(caller.queues.purge_queue("work").await, Ok(1));
    held.release().await.unwrap();
    assert_eq!(caller.messages("work").await, Ok(1));
}

#[tokio::test(start_paused = true)]
async fn an_auto_delete_exchange_ends_with_its_last_binding_and_leaves_no_address() {
    let (_cluster, worker, _) = two_processes().await;
    let options = ExchangeOptions { is_auto_delete: true, ..topic() };
    worker.host.declare_exchange("first", options.clone()).await.unwrap();
    worker.queues.declare_queue("work", durable()).await.unwrap();
    assert_eq!(worker.host.check_exchange("first").await, Ok(()));

    worker.queues.bind("work", "first", "#", Table::new()).await.unwrap();
    worker.queues.delete_queue("work", DeleteIf::default()).await.unwrap();

    assert_eq!(worker.host.check_exchange("first").await.map_err(refusal), Err(Refusal::NotFound));
    worker.host.declare_exchange("second", options).await.unwrap();
    assert_eq!(worker.client.addresses().await.unwrap(), ["v.-exchange.second"]);
}

#[tokio::test(start_paused = true)]
async fn a_node_can_neither_read_a_binding_nor_move_it_to_another_queue() {
    let (_cluster, worker, caller) = two_processes().await;
    worker.declare("work", durable(), "secret.pattern").await;
    worker.queues.declare_queue("other", durable()).await.unwrap();
    let mut stored = worker.client.metadata("v.work").await.unwrap();
    assert!(!stored.content.windows(6).any(|bytes| bytes == b"secret"));

    stored.version = worker.client.metadata("v.other").await.unwrap().version;
    assert!(worker.client.set_metadata("v.other", stored).await.unwrap());

    let refused = caller.send(news("secret.pattern")).await;
    assert_eq!(refused.map_err(refusal), Err(Refusal::PreconditionFailed));
}
