//! Backups in buckets that are locked, slow, old or strict. `bucket.py` plays the service.

use std::{
    fs,
    io::{BufRead, BufReader},
    process::{Command, Output, Stdio},
    time::Duration,
};

use serde_json::Value;

use crate::{
    backup::{bodies, json, run, send, stored},
    cluster::{Dev, Running, errors, exits, fails, last, ok, until},
    machine::skip,
};

const PATIENCE: Duration = Duration::from_secs(60);

struct Bucket<'a> {
    dev: &'a Dev,
    endpoint: String,
    _server: Running,
}

impl<'a> Bucket<'a> {
    /// * `options`: those of `bucket.py`. `None`: the machine cannot run it.
    fn start(dev: &'a Dev, options: &str) -> Option<Self> {
        let mut python = Command::new("python3");
        python.args(["-c", include_str!("bucket.py")]).args(options.split_whitespace());
        let server = python.current_dir(dev.path(".")).stdout(Stdio::piped()).spawn();
        let server = server.inspect_err(|error| skip("a bucket", "python3", &error.to_string()));
        let mut server = Running(server.ok()?);
        let output = BufReader::new(server.0.stdout.take().unwrap());
        let port = output.lines().next().expect("the bucket prints its port").unwrap();
        let scheme = if options.contains("--tls12") { "https" } else { "http" };
        Some(Self { dev, endpoint: format!("{scheme}://127.0.0.1:{port}"), _server: server })
    }

    /// * `line`: ends with the option that takes the location.
    fn command(&self, line: &str) -> Command {
        let words = Vec::from_iter(line.split(' ').chain(["s3://bucket/prefix"]));
        let mut command = self.dev.command(&words);
        command.env_clear().env("SSL_CERT_FILE", self.dev.directory().join("ca.pem"));
        command.env("AWS_ENDPOINT", &self.endpoint).env("AWS_ALLOW_HTTP", "true");
        command.env("AWS_ACCESS_KEY_ID", "operator").env("AWS_SECRET_ACCESS_KEY", "secret");
        command
    }

    fn run(&self, line: &str) -> Output {
        self.command(line).output().unwrap()
    }

    fn requests(&self) -> usize {
        fs::read_to_string(self.dev.path("requests")).unwrap().lines().count()
    }

    /// Number of the messages that a restore would bring back. `None`: there is no backup.
    fn restorable(&self) -> Option<u64> {
        let output = self.run("restore --dry-run --json --from");
        output.status.success().then(|| last(&output)["addresses"]["orders"].as_u64())?
    }
}

fn problems(dev: &Dev) -> Value {
    let status = last(&run(dev, "status --json"));
    status["problems"].as_array().unwrap().iter().map(|problem| problem["what"].clone()).collect()
}

#[test]
fn locked_buckets_and_services_without_conditional_writes_or_tls_13_hold_backups() {
    let dev = Dev::up_with(1, &["--shards", "1"]);
    send(&dev, 0..3);
    let tls = "--tls12 .swarmmq/node-1/node.pem .swarmmq/node-1/node.key ECDHE-ECDSA";
    let services = [
        "--locked",
        "--conditions ignore",
        "--conditions refuse",
        &format!("{tls}-AES128-GCM-SHA256"),
        &format!("{tls}-AES256-GCM-SHA384"),
    ];
    for (number, service) in services.into_iter().enumerate() {
        let Some(bucket) = Bucket::start(&dev, service) else { return };
        for _ in 0..2 {
            let created = bucket.run("backup create --to");
            ok(&created);
            let warns = errors(&created).contains("lacks conditional writes");
            assert_eq!(warns, service.contains("--conditions"), "{service}");
        }
        ok(&bucket.run("backup prune --yes --keep 0s --from"));
        ok(&bucket.run(&format!("restore --address orders --as copy{number} --from")));
        assert_eq!(stored(&dev, &format!("copy{number}")), bodies(0..3), "{service}");
    }
}

#[test]
fn status_lists_a_failed_backup_until_one_succeeds_and_does_not_block_maintenance() {
    let dev = Dev::up_with(1, &["--shards", "1"]);
    json(&dev, "access add keeper --allow admin:* --out keeper.keyring");
    let Some(bucket) = Bucket::start(&dev, "--no-checksums") else { return };
    let create = "backup create --keyring keeper.keyring --to";
    for problem in ["no backup has succeeded yet", "the latest backup has not succeeded"] {
        fails(&bucket.run(create), 7, &["InvalidRequest"]);
        assert_eq!(problems(&dev), serde_json::json!([problem]));
        exits(&run(&dev, "status"), 10);
        json(&dev, "status --wait nodes-healthy");

        let mut without_checksums = bucket.command(create);
        without_checksums.env("AWS_REQUEST_CHECKSUM_CALCULATION", "when_required");
        ok(&without_checksums.output().unwrap());
        ok(&run(&dev, "status"));
    }
    fails(&bucket.run("backup create --follow --to"), 7, &["InvalidRequest"]);
    exits(&run(&dev, "status"), 10);
    json(&dev, "backup unfollow");
    ok(&run(&dev, "status"));
}

#[test]
fn an_idle_follower_leaves_the_bucket_alone_and_stays_current() {
    let dev = Dev::up_with(1, &["--shards", "2"]);
    let Some(bucket) = Bucket::start(&dev, "--conditions refuse") else { return };
    send(&dev, 0..2);
    let mut follower = bucket.command("backup create --follow --to");
    let _follower = Running(follower.stdout(Stdio::null()).spawn().unwrap());
    let lag_ms = || last(&run(&dev, "status --json"))["backup_lag_ms"].as_u64();
    until("it follows", PATIENCE, || lag_ms().is_some());

    // The lag falls with each report of a pass.
    let (mut requests, mut last_lag_ms, mut quiet_passes) = (0, 0, 0);
    until("three passes without a request", PATIENCE, || {
        let lag_ms = lag_ms().unwrap();
        quiet_passes += u32::from(lag_ms < last_lag_ms);
        last_lag_ms = lag_ms;
        if bucket.requests() > requests {
            requests = bucket.requests();
            quiet_passes = 0;
        }
        quiet_passes >= 3
    });
    assert_eq!(bucket.restorable(), Some(2));
    send(&dev, 2..3);
    until("the change is saved", PATIENCE / 2, || bucket.restorable() == Some(3));
}

#[test]
#[ignore = "long"]
fn a_file_that_takes_more_than_half_a_minute_is_written_and_read() {
    let dev = Dev::up_with(1, &["--shards", "1"]);
    let Some(bucket) = Bucket::start(&dev, "--rate 28000") else { return };
    let mut body = vec![0; 1_000_000];
    std::io::Read::read_exact(&mut fs::File::open("/dev/urandom").unwrap(), &mut body).unwrap();
    ok(&dev.pipe(&["send", "orders", "--file", "-"], &body));
    ok(&bucket.run("backup create --to"));
    ok(&bucket.run("backup verify --from"));
}
