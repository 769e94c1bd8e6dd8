//! Turns a page into a shell script: its `sh` blocks and its `<!-- test… -->` comments, in order.
//!
//! Every command keeps its line number, so the shell's errors name lines of the page.

/// Nodes that run when a page begins, unless it has a `test-nodes` comment.
const NODES: u8 = 3;
/// Languages of blocks without commands. Others are refused, so that no command escapes the test.
const NOT_COMMANDS: [&str; 6] = ["text", "toml", "yaml", "json", "rust", "promql"];

#[derive(Debug, Default)]
pub(super) struct Script {
    /// Input for bash, which uses the functions of `steps.sh`.
    pub(super) text: String,
    /// The page runs against Kubernetes, not on machines with systemd.
    pub(super) is_kubernetes: bool,
    /// Number of `sh` blocks in `text`.
    pub(super) blocks: usize,
    /// Line and reason of each block that is left out.
    pub(super) skipped: Vec<(usize, String)>,
}

/// What a comment says about the next `sh` block.
enum Mark {
    With(String),
    Skip(String),
}

impl Script {
    /// Without `is_long` the script ends at a `test-long` comment. The error begins with the number
    /// of the line that is wrong.
    pub(super) fn of(page: &str, is_long: bool) -> Result<Self, String> {
        let (mut script, mut nodes, mut mark) = (Self::default(), NODES, None);
        let mut lines = (1..).zip(page.lines());
        while let Some((number, line)) = lines.next() {
            let mut until = |start: &str, end: &str| {
                let mut text = start.to_owned();
                while !text.ends_with(end) {
                    let (_, line) = lines.next().ok_or(format!("{number}: `{end}` is missing"))?;
                    text = format!("{text}\n{}", line.trim_end());
                }
                Ok::<_, String>(text.trim_end_matches(end).to_owned())
            };
            if let Some(language) = line.trim().strip_prefix("```") {
                let body = until("", "```")?;
                if language == "sh" {
                    script.add_block(number, &body, mark.take());
                } else if !NOT_COMMANDS.contains(&language) {
                    return Err(format!(
                        "{number}: mark this block as `sh`, or one of {NOT_COMMANDS:?}"
                    ));
                }
            } else if let Some(start) = line.trim().strip_prefix("<!-- test") {
                let comment = until(start, "-->")?;
                match comment.split_once(':').filter(|(_, value)| !value.trim().is_empty()) {
                    Some(("", commands)) => script.add(number, commands),
                    Some(("-with", command)) => mark = Some(Mark::With(command.trim().to_owned())),
                    Some(("-skip", reason)) => mark = Some(Mark::Skip(reason.trim().to_owned())),
                    Some(("-on", " kubernetes ")) => script.is_kubernetes = true,
                    Some(("-long", _)) if is_long => {}
                    Some(("-long", what)) => {
                        let reason = format!("{}, and all below: needs --long", what.trim());
                        script.skipped.push((number, reason));
                        break;
                    }
                    Some(("-nodes", count)) => {
                        nodes =
                            count.trim().parse().map_err(|error| format!("{number}: {error}"))?;
                    }
                    _ => {
                        return Err(format!(
                            "{number}: expected test, test-with, test-skip, test-on, test-long or test-nodes, a colon and a value"
                        ));
                    }
                }
            }
        }
        let begin = format!(". /test/steps.sh; begin_{} {nodes}; ", script.orchestrator());
        script.text.insert_str(0, &begin);
        Ok(script)
    }

    /// What runs the nodes, as `machines.sh` names it.
    pub(super) fn orchestrator(&self) -> &'static str {
        if self.is_kubernetes { "kubernetes" } else { "systemd" }
    }

    fn add_block(&mut self, line: usize, body: &str, mark: Option<Mark>) {
        let commands = match mark {
            Some(Mark::Skip(reason)) => return self.skipped.push((line, reason)),
            Some(Mark::With(command)) => format!("{command} '{}'", body.replace('\'', r"'\''")),
            None => body.to_owned(),
        };
        self.blocks += 1;
        self.add(line, &format!("begin_block;{commands}"));
    }

    fn add(&mut self, line: usize, commands: &str) {
        let blank_lines = (line - 1).saturating_sub(self.text.lines().count());
        self.text.push_str(&format!("{}{commands}\n", "\n".repeat(blank_lines)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_and_comments_keep_their_line_numbers() {
        let page = "# Title\n<!-- test:\nbefore\n-->\n```sh\nshown\n```\n```text\noutput\n```\n<!-- test: after -->";
        let text = Script::of(page, false).unwrap().text;
        assert_eq!(
            text,
            ". /test/steps.sh; begin_systemd 3; \n\nbefore\n\nbegin_block;\nshown\n\n\n\n\n after \n"
        );
    }

    #[test]
    fn a_mark_holds_for_one_block() {
        let page = "<!-- test-skip: why -->\n```sh\nleft out\n```\n<!-- test-with: ssh a -->\n```sh\necho 'b'\n```\n```sh\nc\n```";
        let script = Script::of(page, false).unwrap();
        assert_eq!((script.blocks, script.skipped), (2, vec![(2, "why".to_owned())]));
        assert!(!script.text.contains("left out"));
        assert!(
            script.text.ends_with("ssh a '\necho '\\''b'\\''\n'\nbegin_block;\nc\n\n"),
            "{}",
            script.text
        );
    }

    #[test]
    fn the_long_part_runs_only_on_request_and_is_listed_otherwise() {
        let page = "```sh\na\n```\n<!-- test-long: scaling -->\n```sh\nb\n```";
        let [short, long] = [false, true].map(|is_long| Script::of(page, is_long).unwrap());
        assert_eq!((short.blocks, short.skipped.len()), (1, 1));
        assert_eq!((long.blocks, long.skipped.len()), (2, 0));
    }

    #[test]
    fn mistakes_that_would_hide_commands_are_refused() {
        for page in [
            "```bash\na\n```",
            "```sh\na",
            "<!-- test-skip: -->",
            "<!-- tests: a -->",
            "<!-- test: a",
        ] {
            assert!(Script::of(page, false).is_err_and(|error| error.starts_with("1: ")), "{page}");
        }
    }
}
