//! Writes all messages of a cluster of release 0.1.0 as a dump for `swarmmq load`.
//!
//! `build.sh` compiles this against the client library of that release. It changes nothing in the
//! cluster. The procedure is in docs/guides/move-from-0.1.md.

use std::{
    error::Error,
    fs::{self, File, OpenOptions},
    io::{BufWriter, Write},
    os::unix::fs::OpenOptionsExt,
    process::ExitCode,
};

use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::{Value, json};
use swarmmq_client::{
    Code, DeadLetterFilter, Lifetime, MessageState, Order, Peeking, Seen, StoredMessage, SwarmMq,
};
use swarmmq_protocol::time::rfc3339;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let result = match &arguments[..] {
        [path] if !path.starts_with('-') => export(path).await,
        _ => Err("usage: export-0.1 FILE, with SWARMMQ_SERVERS and SWARMMQ_KEYRING".into()),
    };
    result
        .inspect_err(|error| eprintln!("error: {error}"))
        .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

async fn export(path: &str) -> Result<()> {
    let client = SwarmMq::from_env().await?;
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    let file = file.map_err(|error| format!("cannot create {path}: {error}"))?;
    let mut exporter = Exporter { client, out: BufWriter::new(file), messages: 0, unsearchable: 0 };
    if let Err(error) = exporter.write_all().await {
        // A part must not pass for the whole.
        fs::remove_file(path)?;
        return Err(error);
    }
    if exporter.unsearchable > 0 {
        eprintln!(
            "warning: {} messages are of data format 1, and go to all groups",
            exporter.unsearchable
        );
    }
    println!("exported {} messages", exporter.messages);
    Ok(())
}

struct Exporter {
    client: SwarmMq,
    out: BufWriter<File>,
    messages: u64,
    /// Messages of which the cluster does not tell which groups need them.
    unsearchable: u64,
}

/// The address that is exported.
struct Source {
    name: String,
    order: Order,
    /// Without temporary ones.
    groups: Vec<String>,
}

impl Exporter {
    async fn write_all(&mut self) -> Result<()> {
        for (address, order) in self.client.list_addresses().await? {
            if address.is_reserved() || address.is_dead_letter() {
                continue;
            }
            let name = address.to_string();
            let groups = self.client.address_info(&name).await?.groups.into_iter();
            let lasting = groups.filter(|group| group.lifetime != Lifetime::Temporary);
            let source = Source { name, order, groups: lasting.map(|group| group.name).collect() };
            // In the order in which a message moves, so that none is missed on its way.
            let delayed = self.client.peek_delayed(&source.name, usize::MAX).await?;
            self.write_waiting(&source, delayed).await?;
            let due = self.client.peek_pages(&source.name, None, usize::MAX).await?;
            self.write_waiting(&source, due).await?;
            self.write_dead_letters(&source).await?;
        }
        self.out.flush()?;
        Ok(self.out.get_ref().sync_all()?)
    }

    async fn write_waiting(&mut self, source: &Source, mut pages: Peeking) -> Result<()> {
        while let Some(page) = pages.next_page().await? {
            for seen in page {
                let seen = seen?;
                let mut line = content(source, &seen);
                match self.client.find_message(seen.id).await {
                    Ok(Some(stored)) => add_state(&mut line, source, &stored),
                    // It has expired since the peek.
                    Ok(None) => continue,
                    Err(error) if error.code() == Code::Version.text() => self.unsearchable += 1,
                    Err(error) => return Err(error.into()),
                }
                self.write(&line)?;
            }
        }
        Ok(())
    }

    async fn write_dead_letters(&mut self, source: &Source) -> Result<()> {
        let mut letters =
            self.client.dead_letters(&source.name, DeadLetterFilter::default()).await?;
        while let Some(page) = letters.next_page().await? {
            for letter in page {
                let Some(seen) = self.client.open_dead_letter(&source.name, &letter).await? else {
                    continue;
                };
                let mut line = content(source, &seen);
                match self.client.find_message(seen.id).await {
                    Ok(Some(stored)) => line["priority"] = stored.priority.text().into(),
                    Ok(None) => continue,
                    // Data format 1 has no priorities.
                    Err(error) if error.code() == Code::Version.text() => {}
                    Err(error) => return Err(error.into()),
                }
                let info = letter.info;
                line["settled_by"] = source.groups.clone().into();
                line["dead_letter"] = json!({"group": info.group.as_str(), "reason": info.reason, "attempts": info.attempts});
                self.write(&line)?;
            }
        }
        Ok(())
    }

    fn write(&mut self, line: &Value) -> Result<()> {
        self.messages += 1;
        if self.messages.is_multiple_of(10_000) {
            eprintln!("{} messages so far", self.messages);
        }
        Ok(writeln!(self.out, "{line}")?)
    }
}

fn content(source: &Source, seen: &Seen) -> Value {
    let header = |value: &[u8]| match str::from_utf8(value) {
        Ok(text) => json!(text),
        Err(_) => json!({"base64": BASE64_STANDARD.encode(value)}),
    };
    let headers = seen.headers.iter().map(|(name, value)| (name.clone(), header(value)));
    let mut line = json!({
        "address": source.name,
        "order": source.order.text(),
        "id": seen.id.to_string(),
        "published_at": rfc3339(seen.published_at),
        "headers": Value::from_iter(headers),
    });
    for (name, bytes) in [("key", seen.key.as_ref()), ("body", Some(&seen.body))] {
        let Some(bytes) = bytes else { continue };
        match str::from_utf8(bytes) {
            Ok(text) => line[name] = text.into(),
            Err(_) => line[format!("{name}_base64")] = BASE64_STANDARD.encode(bytes).into(),
        }
    }
    line
}

fn add_state(line: &mut Value, source: &Source, stored: &StoredMessage) {
    let is_needed_by = |name: &&String| {
        let mut own = stored.groups.iter().filter(|progress| progress.group.as_str() == *name);
        let is_open = |state| ![MessageState::Settled, MessageState::DeadLetter].contains(&state);
        stored.due_at.is_some() || own.any(|progress| is_open(progress.state))
    };
    let (groups, settled_by): (Vec<_>, Vec<_>) = source.groups.iter().partition(is_needed_by);
    line["groups"] = json!(groups);
    line["settled_by"] = json!(settled_by);
    line["priority"] = stored.priority.text().into();
    line["due_at"] = stored.due_at.map(rfc3339).into();
    line["expires_at"] = stored.expires_at.map(rfc3339).into();
}
