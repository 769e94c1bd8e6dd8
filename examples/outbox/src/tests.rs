//! The outbox against a real PostgreSQL and a cluster in memory. `test.sh` runs it.

use swarmmq_testing::TestCluster;

use super::*;

async fn number(database: &Client, query: &str) -> i64 {
    database.query_one(query, &[]).await.unwrap().get(0)
}

#[tokio::test]
async fn every_order_is_stored_and_billed_once_although_relay_and_worker_crash() {
    let url = env::var("OUTBOX_TEST_URL").expect("test.sh sets OUTBOX_TEST_URL");
    let mut database = connect(&url).await.unwrap();
    database.batch_execute(SCHEMA).await.unwrap();
    let cluster = TestCluster::start().await;
    let client = cluster.connect().await;
    // Settled messages stay, so that the test can count them.
    let options = AddressOptions::default().min_age(Duration::from_hours(1));
    client.create_address(ORDERS, Order::Key, options).await.unwrap();

    for customer in ["anna", "ben", "anna"] {
        place_order(&mut database, customer, 2).await.unwrap();
    }
    // Its message is refused, so the order must not exist either.
    place_order(&mut database, &"x".repeat(257), 2).await.unwrap_err();
    assert_eq!(number(&database, "SELECT count(*) FROM orders").await, 3);

    // The relay crashes after publishing, before its commit.
    let mut crashing = connect(&url).await.unwrap();
    let transaction = crashing.transaction().await.unwrap();
    let producer = client.producer(ProducerOptions::default());
    assert_eq!(publish_batch(&transaction, &producer).await.unwrap(), 3);
    drop(transaction);
    assert_eq!(number(&database, "SELECT count(*) FROM outbox").await, 3);

    // The worker fails after each first invoice, before the acknowledgement.
    let billing = Arc::new(connect(&url).await.unwrap());
    let orders = client.subscribe(ORDERS, SubscribeOptions::default().group("billing")).await;
    let failing = orders.unwrap().run(16, move |job| {
        let billing = bill(billing.clone(), job);
        async move { billing.await.and(Err(JobError::retry_in(Duration::from_secs(1), "crash"))) }
    });
    let billed = async { while number(&database, "SELECT count(*) FROM invoices").await < 2 {} };
    failing.until(billed).await.unwrap();

    let done = async {
        while number(&database, "SELECT count(*) FROM outbox").await > 0 {}
        cluster.settled(ORDERS).await;
    };
    let serving = serve(&url, cluster.connect().await, done);
    tokio::time::timeout(Duration::from_secs(60), serving).await.unwrap().unwrap();

    let stored = client.address_info(ORDERS).await.unwrap();
    assert_eq!((stored.messages, stored.groups[0].dead_lettered), (3, 0));
    assert_eq!(number(&database, "SELECT sum(cents)::bigint FROM invoices").await, 300);
}
