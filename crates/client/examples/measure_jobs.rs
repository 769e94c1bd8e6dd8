//! Does one piece of work for `bench/jobs.py`, and prints its figure: `measure_jobs WORK COUNT
//! [SLOTS]`. The work is `follow-up`, `send-then-ack`, `batch`, `records` or `schedules`.

#![allow(clippy::print_stdout, reason = "an example shows what it does")]

use std::{
    error::Error,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use swarmmq_client::{
    Callbacks, Job, JobError, Message, NewSchedule, ProducerOptions, SubscribeOptions, SwarmMq,
};
use swarmmq_protocol::time::parse_rfc3339;
use tokio::task::JoinSet;

type Outcome<T = ()> = Result<T, Box<dyn Error>>;

const BODY: &[u8] = &[0; 100];
/// Schedules that are created at a time.
const CREATORS: usize = 64;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome {
    let mut words = std::env::args().skip(1);
    let work = words.next().ok_or("usage: measure_jobs WORK COUNT [SLOTS]")?;
    let count: usize = words.next().ok_or("no count")?.parse()?;
    let slots = words.next().map_or(Ok(256), |it| it.parse())?;
    let client = SwarmMq::from_env().await?;
    let figure = match work.as_str() {
        "follow-up" | "send-then-ack" => chain(&client, &work, count, slots).await?,
        "batch" => batch(&client, count, slots).await?,
        "records" => records(&client, count, slots).await?,
        "schedules" => schedules(&client, count).await?,
        _ => return Err(format!("no work is called {work}").into()),
    };
    println!("{figure:.0}");
    client.close().await;
    Ok(())
}

async fn fill(client: &SwarmMq, message: Message, count: usize) -> Outcome {
    let (producer, mut pending) = (client.producer(ProducerOptions::default()), Vec::new());
    for _ in 0..count {
        pending.push(producer.enqueue(message.clone()).await?);
    }
    for one in pending {
        one.await?;
    }
    Ok(())
}

/// Runs a worker until `end`. Returns the jobs a second.
async fn work<F>(
    client: &SwarmMq,
    (address, count, slots): (&str, usize, usize),
    handler: impl Fn(Job) -> F + Send + Sync + 'static,
    end: impl Future<Output = Outcome>,
) -> Outcome<f64>
where
    F: Future<Output = Result<(), JobError>> + Send + 'static,
{
    let consumer = client.subscribe(address, SubscribeOptions::default()).await?;
    let (began, mut ended) = (Instant::now(), None);
    let stop = async { ended = Some(end.await.map(|()| began.elapsed())) };
    consumer.run(slots, handler).until(stop).await?;
    Ok(count as f64 / ended.ok_or("the worker has ended early")??.as_secs_f64())
}

async fn receive(client: &SwarmMq, address: &str, count: usize) -> Outcome {
    let mut consumer = client.subscribe(address, SubscribeOptions::default()).await?;
    for _ in 0..count {
        drop(consumer.next().await.ok_or("the client has ended")??.ack_later());
    }
    consumer.close().await;
    Ok(())
}

/// Jobs a second, each of which leads to one message, until the last of those is received.
async fn chain(client: &SwarmMq, method: &str, count: usize, slots: usize) -> Outcome<f64> {
    fill(client, Message::new("chain.first", BODY), count).await?;
    let (producer, follows_up) =
        (client.producer(ProducerOptions::default()), method == "follow-up");
    let handler = move |job: Job| {
        let (producer, next) = (producer.clone(), Message::new("chain.second", BODY));
        async move {
            if follows_up {
                job.send(next).await?;
            } else {
                // Without the name, a retry would store a second one.
                producer.send(next.dedup_key(job.id.to_string())).await?;
            }
            Ok(())
        }
    };
    let end = receive(client, "chain.second", count);
    work(client, ("chain.first", count, slots), handler, end).await
}

/// Jobs a second of one batch, until its callback is received.
async fn batch(client: &SwarmMq, count: usize, slots: usize) -> Outcome<f64> {
    let callbacks = Callbacks::default().on_success(Message::new("batch.done", BODY));
    let mut batch = client.producer(ProducerOptions::default()).batch(callbacks).await?;
    for _ in 0..count {
        batch.send(Message::new("batch.jobs", BODY)).await?;
    }
    batch.close().await?;
    let end = receive(client, "batch.done", 1);
    work(client, ("batch.jobs", count, slots), async |_job| Ok(()), end).await
}

/// Jobs a second, each of which leaves a record with a result.
async fn records(client: &SwarmMq, count: usize, slots: usize) -> Outcome<f64> {
    let message = Message::new("recorded", BODY).keep(Duration::from_hours(1));
    fill(client, message.clone(), count - 1).await?;
    let last = client.producer(ProducerOptions::default()).send(message).await?;
    let end = async { Ok(client.sent_job("recorded", &last).result().await.map(drop)?) };
    work(client, ("recorded", count, slots), async |job| Ok(job.set_result(BODY)?), end).await
}

/// Milliseconds by which the latest tick is received late, when all tick at the same second.
async fn schedules(client: &SwarmMq, count: usize) -> Outcome<f64> {
    let mut creators = JoinSet::new();
    for first in 0..CREATORS {
        let client = client.clone();
        creators.spawn(async move {
            for number in (first..count).step_by(CREATORS) {
                let (name, tick) = (number.to_string(), Message::new("ticks", BODY));
                client.set_schedule(&NewSchedule::new(name, "*/20 * * * * *", tick)).await?;
            }
            Ok::<_, swarmmq_client::Error>(())
        });
    }
    creators.join_all().await.into_iter().collect::<Result<(), _>>()?;
    let now_ms = || SystemTime::now().duration_since(UNIX_EPOCH).map(|it| it.as_millis() as u64);
    let mut consumer = client.subscribe("ticks", SubscribeOptions::default()).await?;
    let (from_ms, mut seen, mut latest_ms) = (now_ms()? + 2000, 0, 0);
    while seen < 2 * count {
        let tick = consumer.next().await.ok_or("the client has ended")??;
        let text = str::from_utf8(tick.header("swarmmq-tick").ok_or("no tick")?)?;
        let time = parse_rfc3339(text).ok_or("no time")?;
        if time.0 >= from_ms {
            seen += 1;
            latest_ms = latest_ms.max(now_ms()? - time.0);
        }
        drop(tick.ack_later());
    }
    Ok(latest_ms as f64)
}
