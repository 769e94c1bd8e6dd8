//! Runs loads in the background, and reads the metrics of nodes.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::TcpStream,
    process::{Child, Command, Stdio},
    sync::mpsc,
    thread::JoinHandle,
    time::{Duration, Instant},
};

use super::json::{self, Value};

/// Longest wait for the progress of a load.
const PATIENCE: Duration = Duration::from_secs(60);

/// A child process that is killed when this is dropped.
pub(crate) struct Running(pub(crate) Child);

impl Drop for Running {
    fn drop(&mut self) {
        // The process may have ended by itself.
        let _ended = self.0.kill().and_then(|()| self.0.wait()).is_err();
    }
}

/// A command that runs in the background and reports its progress on standard error.
pub(crate) struct Load {
    running: Running,
    progress: mpsc::Receiver<String>,
    printed: Option<JoinHandle<String>>,
    output_lines: Vec<String>,
}

impl Load {
    pub(crate) fn start(mut command: Command) -> Result<Self, String> {
        let mut child = command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|error| format!("cannot start a load: {error}"))?;
        let (mut output, errors) =
            (child.stdout.take().expect("piped above"), child.stderr.take().expect("piped above"));
        let running = Running(child);
        let printed = std::thread::spawn(move || {
            let mut text = String::new();
            // Truncated output is not valid JSON, which is reported when it is parsed.
            let _cut = output.read_to_string(&mut text).is_err();
            text
        });
        let (lines, progress) = mpsc::channel();
        std::thread::spawn(move || {
            BufReader::new(errors)
                .lines()
                .map_while(Result::ok)
                .take_while(|line| lines.send(line.clone()).is_ok())
                .count()
        });
        Ok(Self { running, progress, printed: Some(printed), output_lines: Vec::new() })
    }

    /// Waits for a progress line for which `condition` holds.
    pub(crate) fn wait_for(&mut self, condition: impl Fn(&str) -> bool) -> Result<(), String> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let line = match self.progress.recv_timeout(left) {
                Ok(line) => line,
                Err(mpsc::RecvTimeoutError::Timeout) => {
                    return Err(format!(
                        "the load is stalled; its last output: {}",
                        self.last_lines()
                    ));
                }
                Err(mpsc::RecvTimeoutError::Disconnected) => {
                    let printed = self.printed();
                    return Err(format!(
                        "the load ended: {}; its last output: {}",
                        printed.trim(),
                        self.last_lines()
                    ));
                }
            };
            let found = condition(&line);
            self.output_lines.push(line);
            if found {
                return Ok(());
            }
        }
    }

    /// The output on standard output, once the command has ended.
    fn printed(&mut self) -> String {
        let printed = self.printed.take().map(JoinHandle::join).transpose();
        printed.ok().flatten().unwrap_or_default()
    }

    fn last_lines(&self) -> String {
        self.output_lines[self.output_lines.len().saturating_sub(5)..].join(" | ")
    }

    /// Waits for the end. Returns the exit code and the result.
    pub(crate) fn finish(mut self) -> Result<(Option<i32>, Value), String> {
        // Standard error ends when the process does.
        self.output_lines.extend(self.progress.iter());
        let status = self.running.0.wait().map_err(|error| error.to_string())?;
        let printed = self.printed();
        let result = json::last_line(&printed)
            .map_err(|error| format!("{status}: {error}: {}", self.last_lines()))?;
        Ok((status.code(), result))
    }
}

/// The response to a GET request with a bearer token.
pub(crate) fn get(address: &str, path: &str, token: &str) -> Option<String> {
    let mut stream =
        TcpStream::connect_timeout(&address.parse().ok()?, Duration::from_millis(500)).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(5))).ok()?;
    let headers = format!("Host: localhost\r\nAuthorization: Bearer {token}\r\nConnection: close");
    write!(stream, "GET {path} HTTP/1.1\r\n{headers}\r\n\r\n").ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).ok()?;
    Some(response)
}

/// The sum of all values of a metric in Prometheus text format.
pub(crate) fn metric(text: &str, name: &str) -> Option<f64> {
    let value = |line: &str| {
        let rest = line.strip_prefix(name)?;
        rest.starts_with([' ', '{']).then(|| rest.rsplit(' ').next()?.trim().parse::<f64>().ok())?
    };
    let values: Vec<f64> = text.lines().filter_map(value).collect();
    (!values.is_empty()).then(|| values.iter().sum())
}

#[cfg(test)]
mod tests {
    use super::{super::json::Fields, *};

    #[test]
    fn a_metric_is_the_sum_over_its_labels() {
        let text = "# TYPE a counter\na{x=\"1\"} 2\na{x=\"2 3\"} 3.5\nab 100\nb 7\r\n";
        assert_eq!(metric(text, "a"), Some(5.5));
        assert_eq!(metric(text, "b"), Some(7.0));
        assert_eq!(metric(text, "c"), None);
    }

    #[test]
    fn a_load_reports_its_progress_and_its_result() {
        let mut load = two_words();
        load.wait_for(|line| line == "two").unwrap();
        let (code, result) = load.finish().unwrap();
        assert_eq!((code, result.number("a")), (Some(3), Ok(1.0)));
    }

    #[test]
    fn a_load_that_ends_too_early_reports_its_last_output() {
        let error = two_words().wait_for(|line| line == "three").unwrap_err();
        assert!(error.contains("ended: {\"a\":1}") && error.contains("one | two"), "{error}");
    }

    fn two_words() -> Load {
        let mut command = Command::new("sh");
        command
            .args(["-c", "echo one >&2; echo two >&2; echo '{\"a\":1}'; exit 3"])
            .stdin(Stdio::null());
        Load::start(command).unwrap()
    }
}
