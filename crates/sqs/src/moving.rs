//! Tasks that move the messages of a dead-letter queue back.
//!
//! No node can do that, because a message is sealed for its address. A front end sends a copy and
//! then acknowledges the original. If it ends in between, the next one repeats that, and the
//! deduplication key of the copy keeps it single.

use std::{sync::Arc, time::Duration};

use base64::{Engine, prelude::BASE64_STANDARD};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use swarmmq_client::{Leased, Producer};
use tokio::time::{Instant, sleep_until};

use crate::{
    call::Call,
    definition::Definition,
    error::{self, Result},
    message::Content,
    names::{self, Service::Sqs},
    now_ms,
    queues::sources_of,
    random_uuid,
    receiving::{FIRST_RECEIVED_AT, RECEIVE_COUNT, SENT_AT, SOURCE_ARN, Wanted, content_of, pull},
    tenant::{DEADLINE, GROUP, Resource, Tenant},
    wire::without_empty,
};

/// The lease of a message that is being moved.
const MOVE_LEASE: Duration = Duration::from_secs(30);
/// Pause between two reports of a task, and the silence after which another front end takes it.
const REPORT_PAUSE: Duration = Duration::from_secs(2);
const ABANDONED_AFTER_MS: u64 = 40_000;
const TASKS_MAX: usize = 10;
const RATE_MAX: u64 = 500;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "UPPERCASE")]
enum Status {
    #[default]
    Running,
    Completed,
    Cancelled,
    Failed,
}

/// A task that moves the messages of a dead-letter queue.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Task {
    id: String,
    status: Status,
    /// Name of a queue. `None`: each message goes where it came from.
    destination: Option<String>,
    /// Messages a second.
    rate: Option<u64>,
    started_ms: u64,
    to_move: u64,
    moved: u64,
    failure: Option<String>,
    /// Names the run that may work on it, and when that last reported.
    runner: String,
    reported_ms: u64,
}

/// Moves a leased message to the queue `target`, as `content`.
async fn transfer(
    tenant: &Tenant,
    copier: &Producer,
    leased: &Leased,
    content: Content,
    target: &str,
) -> Result<()> {
    let copy = content.into_copy(&leased.message, &tenant.address_of(Sqs, target)?);
    let copy = copy.dedup_key(leased.message.id.to_string());
    copier.send(copy).await?;
    let _status = tenant.client.ack_late(&leased.receipt).await?;
    Ok(())
}

fn no_resource(parameter: &str) -> error::Fault {
    error::NO_RESOURCE.because(format!(
        "The resource that you specified for the {parameter} parameter doesn't exist."
    ))
}

impl Call<'_> {
    async fn queue_by_arn(&self, parameter: &str) -> Result<Arc<Resource>> {
        let name = names::name_in_arn(self.parameters.required(parameter)?);
        if let Some(queue) = name.and_then(|name| self.tenant.group_queue(name)) {
            return Err(queue.only_receives());
        }
        match self.tenant.read(Sqs, name.unwrap_or_default()).await {
            Err(fault) if fault.kind == error::NO_QUEUE => Err(no_resource(parameter)),
            other => other,
        }
    }

    pub(crate) async fn start_task(&self) -> Result<Value> {
        let source = self.queue_by_arn("SourceArn").await?;
        let rate = self.parameters.number("MaxNumberOfMessagesPerSecond", 1..=RATE_MAX)?;
        if sources_of(self.tenant, &source.name).await?.is_empty() {
            return Err(
                error::PARAMETER.because("Source queue must be configured as a Dead Letter Queue.")
            );
        }
        let destination = match self.parameters.text("DestinationArn")? {
            Some(_) => Some(self.queue_by_arn("DestinationArn").await?),
            None => None,
        };
        if destination
            .as_ref()
            .is_some_and(|it| it.is_fifo != source.is_fifo || it.name == source.name)
        {
            return Err(
                error::PARAMETER.because("The destination must be another queue of the same type.")
            );
        }
        let info = self.tenant.client.address_info(&source.address).await?;
        let task = Task {
            id: random_uuid(),
            destination: destination.map(|it| it.name.clone()),
            rate,
            started_ms: now_ms(),
            to_move: info.group(GROUP).map_or(0, |group| group.lag_messages),
            runner: random_uuid(),
            reported_ms: now_ms(),
            ..Task::default()
        };
        let add = |it: &mut Definition| {
            if it.tasks.iter().any(|other| other.status == Status::Running) {
                return Err(error::PARAMETER.because("There is already a task running. Only one active task is allowed for a source queue arn at a given time."));
            }
            it.tasks.insert(0, task.clone());
            it.tasks.truncate(TASKS_MAX);
            Ok(())
        };
        self.tenant.change(Sqs, &source.name, add).await?;
        let handle = self.handle(&source, &task);
        tokio::spawn(run(Arc::clone(self.tenant), source, task));
        Ok(json!({"TaskHandle": handle}))
    }

    fn handle(&self, source: &Resource, task: &Task) -> String {
        BASE64_STANDARD
            .encode(json!({"taskId": task.id, "sourceArn": self.arn(&source.name)}).to_string())
    }

    pub(crate) async fn list_tasks(&self) -> Result<Value> {
        let source = self.queue_by_arn("SourceArn").await?;
        let count = self.parameters.number("MaxResults", 1..=TASKS_MAX as u64)?.unwrap_or(1);
        let one = |task: &Task| {
            without_empty(json!({
                "TaskHandle": (task.status == Status::Running).then(|| self.handle(&source, task)),
                "Status": task.status,
                "SourceArn": self.arn(&source.name),
                "DestinationArn": task.destination.as_deref().map(|name| self.arn(name)),
                "MaxNumberOfMessagesPerSecond": task.rate,
                "ApproximateNumberOfMessagesMoved": task.moved,
                "ApproximateNumberOfMessagesToMove": task.to_move,
                "FailureReason": task.failure,
                "StartedTimestamp": task.started_ms,
            }))
        };
        let results: Vec<Value> =
            source.definition.tasks.iter().take(count as usize).map(one).collect();
        Ok(json!({"Results": results}))
    }

    pub(crate) async fn cancel_task(&self) -> Result<Value> {
        let handle =
            BASE64_STANDARD.decode(self.parameters.required("TaskHandle")?).unwrap_or_default();
        let handle: Value = serde_json::from_slice(&handle).unwrap_or_default();
        let (Some(id), Some(arn)) = (handle["taskId"].as_str(), handle["sourceArn"].as_str())
        else {
            return Err(error::PARAMETER.because("Value for parameter TaskHandle is invalid."));
        };
        let cancel = |it: &mut Definition| {
            let task =
                it.tasks.iter_mut().find(|task| task.id == id && task.status == Status::Running);
            let task = task.ok_or_else(|| error::NO_RESOURCE.because("Task does not exist."))?;
            task.status = Status::Cancelled;
            Ok(json!({"ApproximateNumberOfMessagesMoved": task.moved}))
        };
        match self.tenant.change(Sqs, names::name_in_arn(arn).unwrap_or_default(), cancel).await {
            Err(fault) if fault.kind == error::NO_QUEUE => Err(no_resource("SourceArn")),
            other => other,
        }
    }
}

/// Works on a task until it ends, another run has it, or the cluster does not respond. In the last
/// case it counts as abandoned later.
async fn run(tenant: Arc<Tenant>, source: Arc<Resource>, mut task: Task) {
    let copier = tenant.copier(DEADLINE);
    while task.status == Status::Running {
        let next_report = Instant::now() + REPORT_PAUSE;
        match work(&tenant, &copier, &source, &mut task, next_report).await {
            Ok(()) => {}
            Err(fault) if !fault.kind.is_of_sender() => sleep_until(next_report).await,
            Err(fault) => {
                (task.status, task.failure) = (Status::Failed, Some(fault.kind.code.to_owned()))
            }
        }
        let report = |it: &mut Definition| {
            let own = it.tasks.iter_mut().find(|stored| stored.runner == task.runner);
            let stored = own.ok_or_else(|| no_resource("TaskHandle"))?;
            let status = if stored.status == Status::Running { task.status } else { stored.status };
            *stored = Task { status, reported_ms: now_ms(), ..task.clone() };
            Ok(status)
        };
        let Ok(status) = tenant.change(Sqs, &source.name, report).await else { return };
        task.status = status;
    }
}

/// Moves messages until `until`, or until the task is complete.
async fn work(
    tenant: &Tenant,
    copier: &Producer,
    source: &Resource,
    task: &mut Task,
    until: Instant,
) -> Result<()> {
    let pause = Duration::from_secs(1) / task.rate.unwrap_or(RATE_MAX) as u32;
    let (wanted, mut next) =
        (Wanted { id: None, messages_max: 1, lease: MOVE_LEASE }, Instant::now());
    while next < until && Instant::now() < until {
        // What arrives later stays, or a message that fails at once would go round for ever.
        let is_done = task.moved >= task.to_move;
        let pulled = if is_done {
            Vec::new()
        } else {
            pull(tenant, source, wanted, Duration::from_secs(1)).await?
        };
        let Some(leased) = pulled.first() else {
            task.status = Status::Completed;
            return Ok(());
        };
        let mut content = content_of(leased);
        let origin = content.extras.system.remove(SOURCE_ARN);
        let origin = origin.as_deref().and_then(names::name_in_arn);
        // It is a new message there.
        let of_the_old = [RECEIVE_COUNT, SENT_AT, FIRST_RECEIVED_AT];
        content.extras.system.retain(|name, _| !of_the_old.contains(&name.as_str()));
        content.extras.id = None;
        let moved = match task.destination.as_deref().or(origin) {
            Some(target) => transfer(tenant, copier, leased, content, target).await,
            None => Err(error::Kind { code: "CouldNotDetermineMessageSource", ..error::PARAMETER }
                .because("")),
        };
        if moved.as_ref().is_err_and(|fault| fault.kind.is_of_sender()) {
            let _status = tenant.client.release(&leased.receipt, Duration::ZERO).await?;
        }
        moved?;
        task.moved += 1;
        next += pause;
        sleep_until(next).await;
    }
    Ok(())
}

/// Takes over the task of `queue` if its front end has ended. After an error, the next search finds
/// the same task.
pub(crate) async fn adopt_abandoned(tenant: &Arc<Tenant>, queue: Arc<Resource>) {
    let is_abandoned = |task: &Task| {
        task.status == Status::Running && task.reported_ms.abs_diff(now_ms()) > ABANDONED_AFTER_MS
    };
    if !queue.definition.tasks.iter().any(is_abandoned) {
        return;
    }
    let Ok(info) = tenant.client.address_info(&queue.address).await else { return };
    let (runner, left) = (random_uuid(), info.group(GROUP).map_or(0, |it| it.lag_messages));
    let take = |it: &mut Definition| {
        let task = it.tasks.iter_mut().find(|task| is_abandoned(task));
        let task = task.ok_or_else(|| no_resource("TaskHandle"))?;
        (task.runner, task.reported_ms) = (runner.clone(), now_ms());
        // It has moved some since its last report.
        task.moved = task.moved.max(task.to_move.saturating_sub(left));
        Ok(task.clone())
    };
    if let Ok(task) = tenant.change(Sqs, &queue.name, take).await {
        tokio::spawn(run(Arc::clone(tenant), queue, task));
    }
}
