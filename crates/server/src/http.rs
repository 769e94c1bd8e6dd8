//! The read-only HTTP endpoint, on its own thread: `/livez`, `/readyz`, `/metrics` and the
//! dashboard.

use std::{
    collections::VecDeque,
    future::Future as _,
    io,
    net::{SocketAddr, TcpListener},
    pin::Pin,
    sync::{Arc, Mutex, OnceLock, mpsc},
    task::{Context, Poll},
    thread::JoinHandle,
    time::Duration,
};

use axum::{
    extract::State,
    http::{HeaderMap, StatusCode, header},
    middleware::{map_request, map_response},
    response::{IntoResponse, Response},
    routing::get,
};
use mio::Waker;
use swarmmq_engine::node::{Metric, Report};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
    sync::{OwnedSemaphorePermit, Semaphore, oneshot},
    time::{Sleep, sleep, timeout},
};

use crate::{
    StartError,
    clock::{self, PREDECESSOR_TIME_MAX, Stopwatch, retry_for},
    dashboard::{Dashboard, Request, Source, with_headers},
    descriptors::Shares,
    http_access::Access,
    metrics::{self, Format},
    otlp::{Exporter, SpanQueue},
    service,
};

/// An event loop that has not reported for this long is stuck.
const STUCK_AFTER: Duration = Duration::from_secs(5);
/// A connection is closed, in any state, when nothing could be written to it for this long.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(10);
/// When all slots are taken, a connection without a response loses its slot after this time.
const CROWDED_TIME_MAX: Duration = Duration::from_millis(50);
/// Requests of the dashboard that wait for the event loop.
const REQUESTS_MAX: usize = 16;
/// State of a node before its first report.
const READING: &str = "reading the log";

#[derive(Debug)]
struct Snapshot {
    at: Stopwatch,
    ready: bool,
    reason: String,
    metrics: Arc<[Metric]>,
}

/// The event loop's latest report; `None` while the log is read. The event loop replaces it once a
/// second. The lock is held only for a copy.
#[derive(Clone, Debug, Default)]
pub(crate) struct Shared {
    snapshot: Arc<Mutex<Option<Snapshot>>>,
    inbox: Arc<Mutex<Option<Inbox>>>,
    /// Why the log has stopped.
    stopped_log: Arc<OnceLock<String>>,
    /// `None`: no spans are exported.
    pub(crate) spans: Option<SpanQueue>,
}

type Inbox = (mpsc::SyncSender<Request>, Arc<Waker>);

impl Shared {
    pub(crate) fn new(spans: Option<SpanQueue>) -> Self {
        Self { spans, ..Self::default() }
    }

    /// Returns the requests of the dashboard for the event loop that `waker` wakes.
    pub(crate) fn connect(&self, waker: Arc<Waker>) -> mpsc::Receiver<Request> {
        let (sender, requests) = mpsc::sync_channel(REQUESTS_MAX);
        *self.inbox.lock().expect("no holder of this lock panics") = Some((sender, waker));
        requests
    }

    /// Replaces the report.
    pub(crate) fn publish(&self, report: Report) {
        let snapshot = Snapshot {
            at: Stopwatch::start(),
            ready: report.ready,
            reason: report.reason,
            metrics: report.metrics.into(),
        };
        *self.snapshot.lock().expect("no holder of this lock panics") = Some(snapshot);
    }

    /// Makes `/livez` fail from now on.
    pub(crate) fn publish_stopped_log(&self, why: &str) {
        self.stopped_log.get_or_init(|| why.to_owned());
    }

    /// Whether the event loop works, or the log is still being read.
    pub(crate) fn is_alive(&self) -> bool {
        liveness(self.with(|snapshot| snapshot.at.elapsed())).0 == StatusCode::OK
    }

    /// One line about the readiness of the node.
    pub(crate) fn status(&self) -> String {
        let text = |snapshot: &Snapshot| match snapshot.ready {
            true => "ready".to_owned(),
            false => snapshot.reason.clone(),
        };
        self.with(text).unwrap_or_else(|| READING.to_owned())
    }

    fn with<T>(&self, read: impl FnOnce(&Snapshot) -> T) -> Option<T> {
        self.snapshot.lock().expect("no holder of this lock panics").as_ref().map(read)
    }
}

impl Source for Shared {
    fn send(&self, request: Request) {
        let inbox = self.inbox.lock().expect("no holder of this lock panics").clone();
        // The dashboard notices that its request was dropped, or that nothing comes.
        let _taken = inbox.is_some_and(|(sender, waker)| {
            sender.try_send(request).is_ok() && waker.wake().is_ok()
        });
    }

    fn why_silent(&self) -> String {
        let why = Some(self.status()).filter(|status| status != "ready");
        let why = why.unwrap_or_else(|| "its event loop does not respond".to_owned());
        format!("This node is not ready: {why}")
    }
}

/// Handle of the HTTP thread.
pub(crate) struct Admin {
    stop: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

impl Admin {
    /// Stops the thread.
    pub(crate) fn stop(self) {
        // An error means that the thread ended by itself, which it has logged.
        if self.stop.send(()).is_ok() && self.thread.join().is_err() {
            tracing::error!(event = "thread_failed", "the admin thread panicked");
        }
    }
}

/// Whether another process listens on the address.
pub(crate) fn is_in_use(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::AddrInUse
}

/// The error for a port that cannot be opened.
pub(crate) fn port_error(what: &str, address: SocketAddr, error: &io::Error) -> StartError {
    if is_in_use(error) {
        return StartError::local(
            format!("the {what} port {address} is in use"),
            format!("stop the process that listens there, or change listen.{what}"),
        );
    }
    StartError::local(
        format!("cannot listen on {address} ({what}): {error}"),
        format!("check listen.{what}"),
    )
}

/// Starts serving the reports in `shared`.
pub(crate) fn serve(
    address: SocketAddr,
    shared: Shared,
    access: Access,
    exporter: Option<Exporter>,
) -> Result<Admin, StartError> {
    let listener = retry_for(PREDECESSOR_TIME_MAX, is_in_use, || TcpListener::bind(address))
        .map_err(|error| port_error("admin", address, &error))?;
    listener.set_nonblocking(true).map_err(|error| port_error("admin", address, &error))?;
    let (stop, stopped) = oneshot::channel::<()>();
    let thread = std::thread::Builder::new()
        .name("admin".into())
        .spawn(move || {
            if let Err(error) = run_server(listener, shared, access, exporter, stopped) {
                tracing::error!(event = "admin_listener_failed", %error, "the admin listener failed");
            }
        })
        .map_err(|error| port_error("admin", address, &error))?;
    Ok(Admin { stop, thread })
}

fn run_server(
    listener: TcpListener,
    shared: Shared,
    access: Access,
    exporter: Option<Exporter>,
    stopped: oneshot::Receiver<()>,
) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async move {
        let listener = tokio::net::TcpListener::from_std(listener)?;
        let informed = shared.clone();
        let dashboard = Dashboard::new(shared.clone());
        tokio::spawn(dashboard.clone().run());
        exporter.into_iter().for_each(|exporter| drop(tokio::spawn(exporter.run())));
        let router = dashboard
            .routes("app.js")
            .route("/metrics", get(serve_metrics))
            .route_layer(map_request(move |request| access.clone().check(request)))
            .route("/livez", get(livez))
            .route("/readyz", get(readyz))
            .layer(map_response(with_headers))
            .with_state(shared);
        let slots = Arc::new(Semaphore::new(Shares::now().admin));
        let listener = Bounded { listener, slots, unanswered: VecDeque::new() };
        tokio::select! {
            biased;
            () = service::keep_informed(informed) => Ok(()),
            // A message and a dropped sender both mean stop.
            _ = stopped => Ok(()),
            result = axum::serve(listener, router) => result,
        }
    })
}

/// Accepts a limited number of connections at a time. Others wait in the kernel, so that file
/// descriptors remain for the log.
struct Bounded {
    listener: tokio::net::TcpListener,
    slots: Arc<Semaphore>,
    /// The oldest first. Dropping a sender ends its connection.
    unanswered: VecDeque<(Stopwatch, oneshot::Sender<()>)>,
}

impl Bounded {
    /// Idle connections need no token. If they could block `/livez`, they could get the node
    /// restarted.
    async fn free_slot(&mut self) -> OwnedSemaphorePermit {
        loop {
            self.unanswered.retain(|(_, connection)| !connection.is_closed());
            let has_old = self
                .unanswered
                .front()
                .is_some_and(|(since, _)| since.elapsed() >= CROWDED_TIME_MAX);
            if has_old && self.slots.available_permits() == 0 {
                self.unanswered.pop_front();
            }
            if let Ok(slot) =
                timeout(CROWDED_TIME_MAX, Arc::clone(&self.slots).acquire_owned()).await
            {
                return slot.expect("the semaphore is never closed");
            }
        }
    }
}

impl axum::serve::Listener for Bounded {
    type Io = TimedStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (TimedStream, SocketAddr) {
        let slot = self.free_slot().await;
        let (stream, from) = axum::serve::Listener::accept(&mut self.listener).await;
        // Without it, small writes only come later.
        let _delayed = stream.set_nodelay(true).is_err();
        let (keeper, evicted) = oneshot::channel();
        self.unanswered.push_back((Stopwatch::start(), keeper));
        (
            TimedStream {
                stream,
                evicted: Some(evicted),
                ends: Box::pin(sleep(REQUEST_TIME_MAX)),
                _slot: slot,
            },
            from,
        )
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// One connection with a time limit.
struct TimedStream {
    stream: TcpStream,
    ends: Pin<Box<Sleep>>,
    /// `None`: its response has begun, or it was evicted.
    evicted: Option<oneshot::Receiver<()>>,
    _slot: OwnedSemaphorePermit,
}

impl TimedStream {
    fn is_over(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        if self.evicted.take_if(|evicted| Pin::new(evicted).poll(context).is_ready()).is_some() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        match self.ends.as_mut().poll(context) {
            Poll::Ready(()) => Err(io::ErrorKind::TimedOut.into()),
            Poll::Pending => Ok(()),
        }
    }
}

impl AsyncRead for TimedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.is_over(context)?;
        Pin::new(&mut self.stream).poll_read(context, into)
    }
}

impl AsyncWrite for TimedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.is_over(context)?;
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        if written.is_ready() {
            self.evicted = None;
            self.ends.as_mut().reset(tokio::time::Instant::now() + REQUEST_TIME_MAX);
        }
        written
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

/// Closes the connection after each request: idle connections would block probes.
async fn livez(State(shared): State<Shared>) -> PlainResponse {
    if let Some(why) = shared.stopped_log.get() {
        return (StatusCode::SERVICE_UNAVAILABLE, format!("the log stopped: {why}\n"));
    }
    liveness(shared.with(|snapshot| snapshot.at.elapsed()))
}

/// A status and one line of text.
type PlainResponse = (StatusCode, String);

/// Whether the node is alive.
///
/// * `age`: time since the last report. `None` while the log is read: this may take long
///   and is no reason to restart the node.
fn liveness(age: Option<Duration>) -> PlainResponse {
    match age {
        Some(age) if age < STUCK_AFTER => (StatusCode::OK, "ok\n".to_owned()),
        Some(age) => (
            StatusCode::SERVICE_UNAVAILABLE,
            format!("no report from the event loop for {} s\n", age.as_secs()),
        ),
        None => (StatusCode::OK, "starting\n".to_owned()),
    }
}

async fn readyz(State(shared): State<Shared>) -> PlainResponse {
    match shared.with(|snapshot| (snapshot.ready, snapshot.reason.clone())) {
        Some((true, _)) => (StatusCode::OK, "ready\n".to_owned()),
        Some((false, reason)) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
        None => (StatusCode::SERVICE_UNAVAILABLE, format!("{READING}\n")),
    }
}

async fn serve_metrics(headers: HeaderMap, State(shared): State<Shared>) -> Response {
    let accepted =
        headers.get(header::ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let format = if accepted.contains("application/openmetrics-text") {
        Format::OpenMetrics
    } else {
        Format::Prometheus
    };
    let reported = shared.with(|snapshot| Arc::clone(&snapshot.metrics)).unwrap_or_default();
    let text =
        metrics::exposition(reported.iter().chain(&metrics::of_process()), clock::wall(), format);
    ([(header::CONTENT_TYPE, format.content_type())], text).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;
    use base64::{Engine as _, prelude::BASE64_STANDARD};
    use std::io::{Read, Write};
    use std::net::TcpStream;

    fn report(ready: bool, reason: &str) -> Report {
        Report {
            ready,
            reason: reason.to_owned(),
            problems: Vec::new(),
            metrics: metrics::Timings::default().metrics(),
        }
    }

    /// Sends a request to the running server. Returns the status line and the body.
    fn get(address: SocketAddr, path: &str) -> (String, String) {
        get_with(address, path, "Host: localhost\r\n")
    }

    /// Like [`get`], with these header lines.
    fn get_with(address: SocketAddr, path: &str, headers: &str) -> (String, String) {
        let mut stream = TcpStream::connect(address).unwrap();
        write!(stream, "GET {path} HTTP/1.1\r\n{headers}Connection: close\r\n\r\n").unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head.lines().next().unwrap().to_owned(), body.to_owned())
    }

    #[test]
    fn the_endpoint_serves_the_latest_report_and_nothing_else() {
        let shared = Shared::default();
        let bound = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = bound.local_addr().unwrap();
        drop(bound);
        let admin = serve(address, shared.clone(), Access::Local, None).unwrap();
        assert_eq!(get(address, "/livez"), ("HTTP/1.1 200 OK".into(), "starting\n".into()));
        let (status, body) = get(address, "/readyz");
        assert!(status.contains("503") && body == "reading the log\n", "{status} {body}");

        shared.publish(report(false, "draining"));
        let (status, body) = get(address, "/readyz");
        assert!(status.contains("503") && body == "draining\n", "{status} {body}");
        assert_eq!(get(address, "/livez").1, "ok\n");

        shared.publish(report(true, ""));
        assert_eq!(get(address, "/readyz"), ("HTTP/1.1 200 OK".into(), "ready\n".into()));
        let (status, body) = get(address, "/metrics");
        assert!(status.contains("200") && body.contains("swarmmq_build_info{"), "{status} {body}");
        assert!(get(address, "/other").0.contains("404"));
        for path in ["/", "/metrics"] {
            assert!(get_with(address, path, "Host: rebound.example\r\n").0.contains("403"));
        }

        shared.publish_stopped_log("EIO");
        let (status, body) = get(address, "/livez");
        assert!(status.contains("503") && body == "the log stopped: EIO\n", "{status} {body}");

        let taken = serve(address, shared, Access::Local, None).err().unwrap();
        assert_eq!(taken.exit_code(), 7);
        assert!(taken.message().contains("in use"), "{taken}");
        admin.stop();
    }

    #[test]
    fn metrics_can_ask_for_a_token_while_probes_need_none() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("token");
        let load = || Access::new("0.0.0.0:7423".parse().unwrap(), Some(&path));
        for wrong in ["", "short\n", "two words are not a token"] {
            std::fs::write(&path, wrong).unwrap();
            assert_eq!(load().unwrap_err().exit_code(), 2, "{wrong:?}");
        }
        std::fs::write(&path, "0123456789abcdef\n").unwrap();
        let access = load().unwrap();
        let bound = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = bound.local_addr().unwrap();
        drop(bound);
        let admin = serve(address, Shared::default(), access, None).unwrap();
        let status = |headers: &str| get_with(address, "/metrics", headers).0;
        assert!(status("").contains("401"));
        assert!(status("Authorization: Bearer 0123456789abcdeX\r\n").contains("401"));
        assert!(status("Authorization: Basic 0123456789abcdef\r\n").contains("401"));
        assert!(status("Authorization: Bearer 0123456789abcdef\r\n").contains("200"));
        assert!(
            ["/", "/app.js", "/api/stream", "/api/overview"]
                .iter()
                .all(|path| get(address, path).0.contains("401"))
        );
        let basic =
            format!("Authorization: Basic {}\r\n", BASE64_STANDARD.encode("any:0123456789abcdef"));
        assert!(get_with(address, "/", &basic).1.contains("<title>SwarmMQ"));
        std::fs::write(&path, "fedcba9876543210\n").unwrap();
        assert!(status(&basic).contains("401"));
        assert!(status("Authorization: Bearer fedcba9876543210\r\n").contains("200"));
        std::fs::remove_file(&path).unwrap();
        assert!(status("Authorization: Bearer fedcba9876543210\r\n").contains("503"));
        assert!(get(address, "/livez").0.contains("200"));
        admin.stop();
    }

    #[test]
    fn beyond_loopback_only_the_probes_respond_without_a_token() {
        for configured in ["0.0.0.0:7423", "[::]:7423", "192.0.2.1:7423"] {
            let access = Access::new(configured.parse().unwrap(), None).unwrap();
            let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
            let shared = Shared::default();
            shared.publish(report(true, ""));
            let admin = serve(address, shared, access, None).unwrap();
            for path in ["/metrics", "/", "/app.js", "/api/stream", "/api/overview"] {
                let (status, body) = get(address, path);
                assert!(status.contains("403"), "{configured}{path}: {status}");
                assert!(body.contains("listen.metrics_token_file"), "{body}");
            }
            assert_eq!(get(address, "/livez").1, "ok\n");
            assert_eq!(get(address, "/readyz").1, "ready\n");
            admin.stop();
        }
    }

    #[test]
    fn idle_connections_do_not_block_a_probe_for_long() {
        let bound = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = bound.local_addr().unwrap();
        drop(bound);
        let admin = serve(address, Shared::default(), Access::Local, None).unwrap();
        let silent: Vec<TcpStream> =
            (0..=Shares::now().admin).map(|_| TcpStream::connect(address).unwrap()).collect();
        let began = Stopwatch::start();
        assert_eq!(get(address, "/livez").1, "starting\n");
        assert!(began.elapsed() < REQUEST_TIME_MAX / 2);
        drop(silent);
        admin.stop();
    }

    #[test]
    fn an_event_loop_without_a_report_for_five_seconds_is_not_alive() {
        assert_eq!(liveness(Some(Duration::from_millis(4999))).0, StatusCode::OK);
        let (status, said) = liveness(Some(Duration::from_secs(7)));
        assert_eq!(
            (status, said.as_str()),
            (StatusCode::SERVICE_UNAVAILABLE, "no report from the event loop for 7 s\n")
        );
    }
}
