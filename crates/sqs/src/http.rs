//! Connections, authentication, limits, probes and metrics.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    fmt::Write,
    pin::pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::{
    Request,
    body::{Body, Incoming},
    http::request::Parts,
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use serde_json::Value;
use swarmmq_client::ConnectionState;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use crate::{
    Callers, Config, Tenant,
    error::{self, Fault, Result},
    moving, names, now_ms,
    queues::{ACTIONS, Call},
    random_uuid,
    signature::Claim,
    tenant::{Buffered, lock},
    wire::{self, Parameters, Protocol},
};

/// A message of 1 MiB can take six times that as JSON.
const REQUEST_BYTES_MAX: usize = 7 << 20;
const HEAD_BYTES_MAX: usize = 32 << 10;
/// Limit for the bodies of all requests, and for all unsent responses. Parsing and sealing copy
/// each a few times. Tenants have equal shares (promise P4), of which each holds any request.
const BUFFERED_BYTES_MAX: usize = 128 << 20;
/// A body is read before its signature can be checked. So that forged requests cannot stop others,
/// this much of each is always taken.
const SMALL_BODY_BYTES: usize = 16 << 10;
const CONNECTIONS_MAX: usize = 20_000;
/// Longest time for a handshake, for the body of a request, and for reading a response.
const TRANSFER_TIME_MAX: Duration = Duration::from_secs(30);
/// Longer than the 60 s of load balancers and SDKs, so that they close an idle connection first.
const IDLE_TIME_MAX: Duration = Duration::from_secs(75);
/// Time for requests under way when the front end stops.
const STOP_TIME_MAX: Duration = Duration::from_secs(15);
const NOT_READY: &str =
    "no node serves this front end; after a restore of the cluster, restart it\n";

type Response = hyper::Response<Full<Bytes>>;

struct Server {
    config: Config,
    stopping: watch::Receiver<bool>,
    /// What each tenant has of [`BUFFERED_BYTES_MAX`].
    share_bytes: usize,
    connections: AtomicUsize,
    /// Count and total time of requests, by action and code.
    requests: Mutex<BTreeMap<[&'static str; 2], (u64, Duration)>>,
}

/// What is known of a request so far.
#[derive(Default)]
struct Known<'a> {
    action: &'static str,
    /// Only once the caller has proven it.
    tenant: Option<&'a Tenant>,
}

/// What an operation needs of the head of a request. A head keeps the buffer of its connection, and
/// a long poll should not.
struct Origin {
    path: Box<str>,
    endpoint: Box<str>,
    region: Box<str>,
    trace: Option<Box<str>>,
}

/// A body, which counts against the share of its tenant until it is dropped.
struct Buffer {
    total: Arc<AtomicUsize>,
    bytes: Vec<u8>,
    /// Lets the connection see whether it still exists.
    _alive: Arc<()>,
}

impl Buffer {
    fn new(total: &Arc<AtomicUsize>, bytes: Vec<u8>, alive: Arc<()>) -> Self {
        total.fetch_add(bytes.len(), Relaxed);
        Self { total: Arc::clone(total), bytes, _alive: alive }
    }

    fn append(&mut self, more: &[u8]) {
        self.total.fetch_add(more.len(), Relaxed);
        self.bytes.extend_from_slice(more);
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes.len(), Relaxed);
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Serves until `stop` ends. Long polls then return empty, and other requests get 15 s.
pub async fn serve(listener: TcpListener, config: Config, stop: impl Future<Output = ()>) {
    let (stop_all, stopping) = watch::channel(false);
    let share_bytes =
        (BUFFERED_BYTES_MAX / config.callers.tenants().len().max(1)).max(REQUEST_BYTES_MAX);
    let (connections, requests) = Default::default();
    let server = Arc::new(Server { config, stopping, share_bytes, connections, requests });
    let (mut stop, mut open, mut searches) = (pin!(stop), JoinSet::new(), JoinSet::new());
    let tenants = server.config.callers.tenants();
    for tenant in &tenants {
        searches.spawn(moving::adopt_abandoned(Arc::clone(tenant)));
    }
    loop {
        server.connections.store(open.len(), Relaxed);
        tokio::select! {
            () = &mut stop => break,
            Some(_) = open.join_next() => {}
            accepted = listener.accept(), if open.len() < CONNECTIONS_MAX => match accepted {
                Ok((socket, _)) => _ = open.spawn(connection(Arc::clone(&server), socket)),
                // No file descriptor is free. The connection stays in the queue of the system.
                Err(_) => sleep(Duration::from_millis(50)).await,
            },
        }
    }
    drop((listener, searches));
    stop_all.send_replace(true);
    let _in_time =
        timeout(STOP_TIME_MAX, async { while open.join_next().await.is_some() {} }).await;
    for tenant in tenants {
        tenant.close().await;
    }
}

/// A failure of a connection concerns only its caller, who notices it.
async fn connection(server: Arc<Server>, socket: TcpStream) {
    if socket.set_nodelay(true).is_err() {
        return;
    }
    let Some(tls) = server.config.tls.clone() else {
        return Box::pin(exchange(server, socket)).await;
    };
    let handshake = Box::pin(tokio_rustls::TlsAcceptor::from(tls).accept(socket));
    if let Ok(Ok(stream)) = timeout(TRANSFER_TIME_MAX, handshake).await {
        Box::pin(exchange(server, stream)).await;
    }
}

async fn exchange(server: Arc<Server>, stream: impl AsyncRead + AsyncWrite + Unpin) {
    let unsent = Mutex::new(std::sync::Weak::new());
    let service = service_fn(|request| {
        let (server, unsent) = (&server, &unsent);
        Box::pin(async move {
            let (mut known, alive) = (Known::default(), Arc::new(()));
            let response = server.respond(request, &mut known).await;
            *lock(unsent) = Arc::downgrade(&alive);
            // Responses to others are short, and a connection has one at a time.
            let total =
                known.tenant.map(|it| Arc::clone(&it.buffered.responses)).unwrap_or_default();
            let body = |text: String| {
                Full::new(Bytes::from_owner(Buffer::new(&total, text.into_bytes(), alive)))
            };
            Ok::<Response, Infallible>(response.map(body))
        })
    });
    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIME_MAX)
        .max_buf_size(HEAD_BYTES_MAX);
    let mut serving = pin!(builder.serve_connection(TokioIo::new(stream), service));
    let (mut stopping, mut is_stopping, mut earlier) =
        (server.stopping.clone(), false, std::sync::Weak::new());
    loop {
        tokio::select! {
            _ = &mut serving => return,
            _ = stopping.changed(), if !is_stopping => {
                is_stopping = true;
                serving.as_mut().graceful_shutdown();
            }
            () = sleep(TRANSFER_TIME_MAX) => {
                // The caller has not read a response since the previous tick.
                if std::mem::replace(&mut earlier, lock(&unsent).clone()).strong_count() > 0 {
                    return;
                }
            }
        }
    }
}

fn header<'a>(head: &'a Parts, name: &str) -> Option<&'a str> {
    head.headers.get(name)?.to_str().ok()
}

fn is_local_host(host: &str) -> bool {
    let name = host.split(':').next().unwrap_or_default();
    name == "localhost"
        || name.ends_with(".localhost")
        || name.starts_with('[')
        || name.parse::<std::net::Ipv4Addr>().is_ok()
}

fn plain(status: u16, text: String) -> hyper::Response<String> {
    let response = hyper::Response::builder().status(status).header("content-type", "text/plain");
    response.body(text).expect("status and header are valid")
}

impl Server {
    async fn respond<'a>(
        &'a self,
        request: Request<Incoming>,
        known: &mut Known<'a>,
    ) -> hyper::Response<String> {
        let (head, body) = request.into_parts();
        match head.uri.path_and_query().filter(|_| head.method == "GET").map(|it| it.as_str()) {
            Some("/livez") => return plain(200, "alive\n".into()),
            Some("/readyz") if self.is_ready() => return plain(200, "ready\n".into()),
            Some("/readyz") => return plain(503, NOT_READY.into()),
            Some("/metrics") => return plain(200, self.metrics()),
            _ => {}
        }
        let protocol = if head.headers.contains_key("x-amz-target") {
            Protocol::Json
        } else {
            Protocol::Query
        };
        let began = Instant::now();
        let result = match Box::pin(self.accept(head, body, known)).await {
            Ok((tenant, request, origin, _counted)) => {
                self.call(tenant, known.action, &request, &origin).await
            }
            Err(fault) => Err(fault),
        };
        let (id, action) = (random_uuid(), known.action);
        let response = hyper::Response::builder()
            .header("content-type", protocol.content_type())
            .header("x-amzn-requestid", &id);
        let code = result.as_ref().map_or_else(|fault| fault.kind.name, |_| "ok");
        let mut requests = lock(&self.requests);
        let (count, time) = requests.entry([action, code]).or_default();
        (*count, *time) = (*count + 1, *time + began.elapsed());
        drop(requests);
        match result {
            Ok(result) => response.body(protocol.response(action, &result, &id)),
            Err(fault @ Fault { kind, .. }) => {
                let side = if kind.is_of_sender() { "Sender" } else { "Receiver" };
                let response =
                    response.header("x-amzn-query-error", format!("{};{side}", kind.code));
                response.status(kind.status).body(protocol.error(&fault, &id))
            }
        }
        .expect("status and headers are valid")
    }

    /// Authenticates and parses a request. Its body stands for the memory that it needs.
    async fn accept<'a>(
        &'a self,
        head: Parts,
        body: Incoming,
        known: &mut Known<'a>,
    ) -> Result<(&'a Arc<Tenant>, Value, Origin, Buffer)> {
        let (head, claim) = (&head, Claim::read(&head));
        let (tenant, secret) = self.admit(head, &claim)?;
        let reading = timeout(TRANSFER_TIME_MAX, self.read(tenant, body)).await;
        let body =
            reading.map_err(|_| error::TIMEOUT.because("The body did not arrive in time."))??;
        if let Some(secret) = secret {
            claim.as_ref().map_err(Fault::clone)?.verify(head, &body.bytes, secret)?;
        }
        known.tenant = Some(tenant);
        if let ConnectionState::Rejected { error, .. } = tenant.client.connection_state() {
            return Err(error::DENIED.because(error.to_string()));
        }
        let target = header(head, "x-amz-target");
        let request = match target {
            Some(_) => wire::read_json(&body.bytes)?,
            None => {
                wire::read_form([head.uri.query().unwrap_or_default().as_bytes(), &body.bytes])?
            }
        };
        let named = target
            .map_or(request["Action"].as_str(), |it| it.strip_prefix("AmazonSQS."))
            .unwrap_or_default();
        if named.is_empty() && target.is_none() {
            return Err(error::NO_ACTION.because("The request names no action."));
        }
        // As in SQS, the URL of a queue takes only actions on that queue.
        let is_misplaced = target.is_none()
            && names::is_path_of_queue(head.uri.path())
            && ["CreateQueue", "ListQueues"].contains(&named);
        known.action = ACTIONS
            .into_iter()
            .find(|known| *known == named && !is_misplaced)
            .ok_or_else(|| {
                error::ACTION
                    .because(format!("The action {named:.100} is not valid for this endpoint."))
            })?;
        let Config { public_url, tls, .. } = &self.config;
        let endpoint = public_url.clone().unwrap_or_else(|| {
            let scheme = if tls.is_some() { "https" } else { "http" };
            format!("{scheme}://{}", header(head, "host").unwrap_or("localhost"))
        });
        let region = claim.as_ref().map_or("us-east-1", |it| it.region);
        let trace = header(head, "x-amzn-trace-id").filter(|it| it.len() <= 1024);
        let [path, endpoint, region] = [head.uri.path(), &endpoint, region].map(Box::from);
        Ok((tenant, request, Origin { path, endpoint, region, trace: trace.map(Box::from) }, body))
    }

    async fn call(
        &self,
        tenant: &Arc<Tenant>,
        action: &str,
        request: &Value,
        origin: &Origin,
    ) -> Result<Value> {
        let Origin { path, endpoint, region, trace } = origin;
        let (account, stopping) = (&self.config.account, &self.stopping);
        let (parameters, trace) = (Parameters(request), trace.as_deref());
        Call { tenant, parameters, path, endpoint, account, region, trace, stopping }
            .run(action)
            .await
    }

    /// Checks what needs no body. Returns who the caller claims to be, and the secret that proves
    /// it.
    fn admit(
        &self,
        head: &Parts,
        claim: &Result<Claim<'_>>,
    ) -> Result<(&Arc<Tenant>, Option<&str>)> {
        match &self.config.callers {
            // Any web page could reach the loopback address of its reader.
            _ if ["origin", "sec-fetch-site"]
                .iter()
                .any(|name| head.headers.contains_key(*name)) =>
            {
                Err(error::DENIED.because("Requests from web pages are refused."))
            }
            // A page whose name resolves to loopback sends neither of those.
            Callers::Any(_) if !header(head, "host").is_none_or(is_local_host) => {
                Err(error::DENIED
                    .because("Without signatures, the host must be localhost or an IP address."))
            }
            Callers::Any(tenant) => Ok((tenant, None)),
            Callers::Keys(keys) => {
                let claim = claim.as_ref().map_err(Fault::clone)?;
                let key = keys.get(claim.key_id).ok_or_else(|| {
                    error::UNKNOWN_KEY
                        .because("The security token included in the request is invalid.")
                })?;
                claim.check_head(head, now_ms())?;
                Ok((&key.tenant, Some(&key.secret)))
            }
        }
    }

    async fn read(&self, tenant: &Tenant, mut body: Incoming) -> Result<Buffer> {
        let Buffered { requests, responses } = &tenant.buffered;
        let mut buffer = Buffer::new(requests, Vec::new(), Arc::new(()));
        loop {
            if buffer.bytes.len() as u64 + body.size_hint().lower().min(1 << 40)
                > REQUEST_BYTES_MAX as u64
            {
                return Err(error::TOO_LARGE.because("A request has at most 7 MiB."));
            }
            let is_full = |total: &AtomicUsize| total.load(Relaxed) > self.share_bytes;
            if is_full(responses) || buffer.bytes.len() > SMALL_BODY_BYTES && is_full(requests) {
                return Err(error::UNAVAILABLE.because("Too many large requests are under way."));
            }
            let Some(frame) = body.frame().await else { return Ok(buffer) };
            let frame = frame.map_err(|error| error::MALFORMED.because(error.to_string()))?;
            buffer.append(frame.data_ref().map_or(&[], |data| data));
        }
    }

    /// One tenant is enough: a principal that is locked out must not stop the others.
    fn is_ready(&self) -> bool {
        let is_served = |it: &Arc<Tenant>| {
            matches!(it.client.connection_state(), ConnectionState::Connected { .. })
        };
        self.config.callers.tenants().into_iter().any(is_served)
    }

    /// In the text format of Prometheus.
    fn metrics(&self) -> String {
        let mut out = "# TYPE swarmmq_sqs_request_seconds summary\n".to_owned();
        let mut put = |line: std::fmt::Arguments<'_>| {
            writeln!(out, "{line}").expect("a string takes everything")
        };
        for ([action, code], (count, time)) in lock(&self.requests).iter() {
            let labels = format!("{{action=\"{action}\",code=\"{code}\"}}");
            put(format_args!("swarmmq_sqs_request_seconds_count{labels} {count}"));
            put(format_args!("swarmmq_sqs_request_seconds_sum{labels} {}", time.as_secs_f64()));
        }
        let tenants = self.config.callers.tenants();
        let sum = |of: fn(&Buffered) -> &AtomicUsize| {
            tenants.iter().map(|it| of(&it.buffered).load(Relaxed)).sum()
        };
        for (name, value) in [
            ("connections", self.connections.load(Relaxed)),
            ("request_bytes", sum(|it| &it.requests)),
            ("response_bytes", sum(|it| &it.responses)),
        ] {
            put(format_args!("# TYPE swarmmq_sqs_{name} gauge\nswarmmq_sqs_{name} {value}"));
        }
        out
    }
}
