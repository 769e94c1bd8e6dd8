//! Reads the output of `swarmmq --json`, with errors that name the missing field.

pub(crate) use serde_json::Value;

/// Access to nested fields by a path such as `latency_us.p99` or `nodes.0.pid`.
pub(crate) trait Fields {
    fn at(&self, path: &str) -> Option<&Value>;

    /// The items of a list. Empty if there is no list.
    fn items(&self, path: &str) -> &[Value] {
        self.at(path).and_then(Value::as_array).map_or(&[], Vec::as_slice)
    }

    fn number(&self, path: &str) -> Result<f64, String> {
        let value = self.at(path);
        value.and_then(Value::as_f64).ok_or_else(|| format!("not a number at {path}: {value:?}"))
    }
}

impl Fields for Value {
    fn at(&self, path: &str) -> Option<&Value> {
        self.pointer(&format!("/{}", path.replace('.', "/")))
    }
}

/// Parses text that consists of one value.
pub(crate) fn parse(text: &str) -> Result<Value, String> {
    serde_json::from_str(text).map_err(|error| format!("{error} in {text:.80}"))
}

/// Parses the last line of a command's output, which is its result.
pub(crate) fn last_line(text: &str) -> Result<Value, String> {
    parse(text.lines().rfind(|line| !line.trim().is_empty()).ok_or("the command printed nothing")?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_of_the_last_line_are_found_by_their_path() {
        let value = last_line("progress\n{\"a\":{\"b\":[1,-2.5e1]},\"c\":\"x\"}\n\n").unwrap();
        assert_eq!(value.number("a.b.1"), Ok(-25.0));
        assert_eq!(value.number("a.z"), Err("not a number at a.z: None".to_owned()));
    }
}
