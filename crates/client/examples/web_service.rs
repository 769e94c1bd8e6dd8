//! A web service that accepts orders, and a worker in the same process that fulfils them.
//!
//! The service answers `202 Accepted` when the order is durable. The caller chooses the id of the
//! order, so it can repeat a request after any failure. SIGTERM stops both parts gracefully.
//!
//! ```sh
//! swarmmq dev up --nodes 1 && eval "$(swarmmq dev env)"
//! cargo run -p swarmmq-client --example web_service &
//! curl -i -X PUT localhost:8080/orders/4711 -d '{"customer":"anna","apples":2}'
//! curl localhost:8080/orders/4711
//! ```
//!
//! It needs `axum`, `serde`, `serde_json`, `tokio`, and the feature `json` of `swarmmq-client`.

use std::{
    collections::BTreeMap,
    error::Error,
    sync::{Arc, Mutex},
    time::Duration,
};

use axum::{
    Router,
    extract::{Path, State},
    http::StatusCode,
    routing::{get, put},
};
use serde::{Deserialize, Serialize};
use swarmmq_client::{
    AddressOptions, Bytes, Job, JobError, Message, Order, Producer, ProducerOptions,
    SubscribeOptions, SwarmMq, stop_signal,
};
use tokio::{net::TcpListener, sync::watch};

const ORDERS: &str = "shop.web-orders";

#[derive(Deserialize, Serialize)]
struct Basket {
    customer: String,
    apples: u32,
}

#[derive(Clone)]
struct Shop {
    client: SwarmMq,
    producer: Producer,
    /// Apples by order id. Your database goes here.
    shipped: Arc<Mutex<BTreeMap<String, u32>>>,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let listener = TcpListener::bind("127.0.0.1:8080").await?;
    serve(SwarmMq::from_env().await?, listener, stop_signal()?).await
}

/// Runs service and worker until `stop` completes or the worker fails.
async fn serve(
    client: SwarmMq,
    listener: TcpListener,
    stop: impl Future,
) -> Result<(), Box<dyn Error>> {
    // Orders of one customer are fulfilled one after the other; those of others in parallel.
    client.create_address(ORDERS, Order::Key, AddressOptions::default()).await?;
    let consumer = client.subscribe(ORDERS, SubscribeOptions::default().group("shipping")).await?;
    // A caller does not wait for the default of 30 s.
    let producer = client.producer(ProducerOptions::default().deadline(Duration::from_secs(5)));
    let shop = Shop { client: client.clone(), producer, shipped: Arc::default() };

    let routes = Router::new()
        .route("/orders/{id}", put(accept).get(report))
        .route("/readyz", get(readiness))
        .with_state(shop.clone());
    // Dropping the sender stops the web server.
    let (stopping, mut stopped) = watch::channel(());
    let web = axum::serve(listener, routes)
        .with_graceful_shutdown(async move { while stopped.changed().await.is_ok() {} });
    let worker = consumer
        .run(16, move |job| fulfil(shop.clone(), job))
        .job_timeout(Duration::from_secs(60))
        .until(async move {
            stop.await;
            drop(stopping);
        });

    let (served, worked) = tokio::join!(web.into_future(), worker);
    client.close().await;
    served?;
    Ok(worked?)
}

async fn accept(State(shop): State<Shop>, Path(id): Path<String>, body: Bytes) -> StatusCode {
    let Ok(basket) = serde_json::from_slice::<Basket>(&body) else {
        return StatusCode::BAD_REQUEST;
    };
    let message = Message::json(ORDERS, &basket).expect("a basket is valid JSON");
    let message = message.key(basket.customer).header("order", id.clone()).dedup_key(id);
    match shop.producer.send(message).await {
        Ok(_) => StatusCode::ACCEPTED,
        // The id or the name is too long.
        Err(swarmmq_client::Error::Seal(_)) => StatusCode::BAD_REQUEST,
        // Even if the outcome is unknown, the deduplication key makes a repetition safe.
        Err(error) => {
            eprintln!("order not accepted: {error}");
            StatusCode::SERVICE_UNAVAILABLE
        }
    }
}

/// A job can run twice, so its effect is stored under the id of the order.
async fn fulfil(shop: Shop, job: Job) -> Result<(), JobError> {
    let (Some(id), Ok(basket)) = (job.header("order"), job.json::<Basket>()) else {
        return Err(JobError::dead_letter("not an order"));
    };
    let id = std::str::from_utf8(id)?.to_owned();
    shop.shipped.lock()?.entry(id).or_insert(basket.apples);
    Ok(())
}

async fn report(State(shop): State<Shop>, Path(id): Path<String>) -> (StatusCode, String) {
    match shop.shipped.lock().expect("no holder of this lock panics").get(&id) {
        Some(apples) => (StatusCode::OK, format!("{apples} apples shipped\n")),
        None => (StatusCode::NOT_FOUND, "not shipped\n".into()),
    }
}

async fn readiness(State(shop): State<Shop>) -> StatusCode {
    let is_ready = shop.client.connection_state().is_connected();
    if is_ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }
}

#[cfg(test)]
mod tests {
    use swarmmq_testing::TestCluster;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpStream,
    };

    use super::*;

    // With the real clock: a paused one would jump ahead while the test waits for a socket.
    #[tokio::test]
    async fn an_accepted_order_is_shipped_and_a_repetition_changes_nothing() {
        let cluster = TestCluster::start().await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let http = async |request: &str, body: &str| {
            let (mut socket, length) = (TcpStream::connect(address).await.unwrap(), body.len());
            let head = format!("{request} HTTP/1.0\r\ncontent-length: {length}\r\n\r\n");
            socket.write_all((head + body).as_bytes()).await.unwrap();
            let mut response = String::new();
            socket.read_to_string(&mut response).await.unwrap();
            response
        };
        let caller = async {
            let basket = r#"{"customer":"anna","apples":2}"#;
            assert!(http("GET /readyz", "").await.starts_with("HTTP/1.0 200"));
            assert!(http("PUT /orders/1", "pears").await.starts_with("HTTP/1.0 400"));
            assert!(http("PUT /orders/1", basket).await.starts_with("HTTP/1.0 202"));
            assert!(http("PUT /orders/1", basket).await.starts_with("HTTP/1.0 202"));
            cluster.settled(ORDERS).await;
            assert!(http("GET /orders/1", "").await.ends_with("2 apples shipped\n"));
        };
        serve(cluster.connect().await, listener, caller).await.unwrap();
    }
}
