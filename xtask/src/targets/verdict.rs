//! Compares measurements with their targets and formats the results. Pure: figures in, text out.

use std::fmt::Write;

use serde_json::{Value, json};

/// The target of a figure.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Target {
    /// The median must not be above this.
    AtMost(f64),
    /// The median must not be below this.
    AtLeast(f64),
    /// No single sample may be above this: for guarantees without exceptions.
    NeverAbove(f64),
    /// No target. The figure is shown because it explains the others.
    None,
}

/// One measured quantity, perhaps with several samples.
#[derive(Clone, Debug)]
pub(super) struct Figure {
    pub(super) what: String,
    pub(super) unit: &'static str,
    pub(super) samples: Vec<f64>,
    pub(super) target: Target,
}

impl Figure {
    pub(super) fn new(what: &str, unit: &'static str, samples: Vec<f64>, target: Target) -> Self {
        Self { what: what.to_owned(), unit, samples, target }
    }

    /// Whether the target is met. A figure without samples misses it.
    fn passed(&self) -> bool {
        let (median, highest) = (median(&self.samples), highest(&self.samples));
        match self.target {
            Target::None => true,
            Target::AtMost(target) => median.is_some_and(|median| median <= target),
            Target::AtLeast(target) => median.is_some_and(|median| median >= target),
            Target::NeverAbove(target) => highest.is_some_and(|highest| highest <= target),
        }
    }

    fn target_in_words(&self) -> Option<String> {
        let (words, target) = match self.target {
            Target::None => return None,
            Target::AtMost(target) => ("at most", target),
            Target::AtLeast(target) => ("at least", target),
            Target::NeverAbove(target) => ("never above", target),
        };
        Some(format!("{words} {}", with_unit(target, self.unit)))
    }

    fn show(&self) -> String {
        let Some(median) = median(&self.samples) else { return "not measured".into() };
        let mut text = with_unit(median, self.unit);
        if self.samples.len() > 1 {
            let (lowest, highest) = (lowest(&self.samples), highest(&self.samples));
            let _infallible = write!(
                text,
                " ({} to {}, {} samples)",
                number(lowest.unwrap_or(median)),
                number(highest.unwrap_or(median)),
                self.samples.len()
            );
        }
        text
    }

    fn json(&self) -> Value {
        json!({
            "what": self.what,
            "unit": self.unit,
            "median": median(&self.samples),
            "min": lowest(&self.samples),
            "max": highest(&self.samples),
            "samples": self.samples.len(),
            "target": self.target_in_words(),
            "passed": self.passed(),
        })
    }
}

/// The result for one target, with all figures measured for it.
#[derive(Clone, Debug)]
pub(super) struct Verdict {
    /// Name for `--only`.
    pub(super) name: &'static str,
    pub(super) what: String,
    pub(super) figures: Vec<Figure>,
    /// Why the measurement did not finish.
    pub(super) error: Option<String>,
}

impl Verdict {
    pub(super) fn new(name: &'static str, what: impl Into<String>, figures: Vec<Figure>) -> Self {
        Self { name, what: what.into(), figures, error: None }
    }

    /// The result of a failed measurement, which counts as a missed target.
    pub(super) fn broken(name: &'static str, error: &str) -> Self {
        let error = Some(error.to_owned());
        Self { name, what: "could not be measured".into(), figures: Vec::new(), error }
    }

    pub(super) fn passed(&self) -> bool {
        self.error.is_none()
            && self.figures.iter().any(|figure| figure.target != Target::None)
            && self.figures.iter().all(Figure::passed)
    }

    /// Text for people.
    pub(super) fn show(&self) -> String {
        let verdict = if self.passed() { "passed" } else { "failed" };
        let mut text = format!("{}: {verdict}: {}\n", self.name, self.what);
        let width = self.figures.iter().map(|figure| figure.what.len()).max().unwrap_or(0);
        for figure in &self.figures {
            let _infallible = write!(text, "  {:<width$}  {}", figure.what, figure.show());
            if let Some(target) = figure.target_in_words() {
                let missed = if figure.passed() { "" } else { ": MISSED" };
                let _infallible = write!(text, "; target: {target}{missed}");
            }
            text.push('\n');
        }
        if let Some(error) = &self.error {
            let _infallible = writeln!(text, "  {error}");
        }
        text
    }

    /// JSON for programs.
    pub(super) fn json(&self) -> String {
        let object = json!({
            "target": self.name,
            "what": self.what,
            "passed": self.passed(),
            "figures": self.figures.iter().map(Figure::json).collect::<Value>(),
            "error": self.error,
        });
        object.to_string()
    }
}

/// The median; for an even number of samples the mean of the two middle ones.
pub(super) fn median(samples: &[f64]) -> Option<f64> {
    let mut sorted = samples.to_vec();
    sorted.sort_by(f64::total_cmp);
    let middle = sorted.len() / 2;
    match sorted.len() {
        0 => None,
        n if n % 2 == 1 => Some(sorted[middle]),
        _ => Some(f64::midpoint(sorted[middle - 1], sorted[middle])),
    }
}

fn lowest(samples: &[f64]) -> Option<f64> {
    samples.iter().copied().min_by(f64::total_cmp)
}

fn highest(samples: &[f64]) -> Option<f64> {
    samples.iter().copied().max_by(f64::total_cmp)
}

fn with_unit(value: f64, unit: &str) -> String {
    if unit.is_empty() { number(value) } else { format!("{} {unit}", number(value)) }
}

/// Formats a number with its significant digits and with thousands separators.
fn number(value: f64) -> String {
    let decimals = match value.abs() {
        _ if value.fract() == 0.0 => 0,
        size if size >= 100.0 => 0,
        size if size >= 10.0 => 1,
        _ => 2,
    };
    let text = format!("{value:.decimals$}");
    let (whole, fraction) =
        text.split_once('.').map_or((text.as_str(), None), |(w, f)| (w, Some(f)));
    let (sign, digits) = whole.strip_prefix('-').map_or(("", whole), |digits| ("-", digits));
    let mut grouped = String::from(sign);
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            grouped.push(',');
        }
        grouped.push(digit);
    }
    fraction.map_or(grouped.clone(), |fraction| format!("{grouped}.{fraction}"))
}

#[cfg(test)]
mod tests {
    use super::{
        super::json::{self, Fields},
        *,
    };

    fn figure(samples: &[f64], target: Target) -> Figure {
        Figure::new("speed", "msg/s", samples.to_vec(), target)
    }

    #[test]
    fn a_median_is_the_middle_value() {
        assert_eq!(median(&[]), None);
        assert_eq!(median(&[3.0]), Some(3.0));
        assert_eq!(median(&[9.0, 1.0, 2.0]), Some(2.0));
        assert_eq!(median(&[4.0, 1.0, 2.0, 9.0]), Some(3.0));
    }

    #[test]
    fn a_target_applies_to_the_median_or_to_every_sample() {
        let samples = [1.0, 2.0, 9.0];
        assert!(figure(&samples, Target::AtMost(2.0)).passed());
        assert!(!figure(&samples, Target::AtMost(1.9)).passed());
        assert!(figure(&samples, Target::AtLeast(2.0)).passed());
        assert!(!figure(&samples, Target::AtLeast(2.1)).passed());
        assert!(!figure(&samples, Target::NeverAbove(8.0)).passed());
        assert!(figure(&samples, Target::NeverAbove(9.0)).passed());
        assert!(!figure(&[], Target::AtMost(2.0)).passed(), "what was not measured has not passed");
    }

    #[test]
    fn a_result_needs_every_figure_and_at_least_one_target() {
        let good = figure(&[1.0], Target::AtMost(2.0));
        let bad = figure(&[3.0], Target::AtMost(2.0));
        let shown = figure(&[3.0], Target::None);
        assert!(Verdict::new("a", "", vec![good.clone(), shown.clone()]).passed());
        assert!(!Verdict::new("a", "", vec![good.clone(), bad]).passed());
        assert!(!Verdict::new("a", "", vec![shown]).passed());
        assert!(!Verdict::broken("a", "no disk").passed());
        assert!(
            !Verdict { error: Some("late".into()), ..Verdict::new("a", "", vec![good]) }.passed()
        );
    }

    #[test]
    fn a_missed_target_is_shown_beside_the_measured_value() {
        let figures = vec![
            figure(&[1234.5, 90.0, 5000.0], Target::AtLeast(150_000.0)),
            figure(&[0.25], Target::None),
        ];
        let verdict = Verdict::new("throughput", "a load", figures);
        assert_eq!(
            verdict.show(),
            "throughput: failed: a load\n  speed  1,234 msg/s (90 to 5,000, 3 samples); target: at least 150,000 msg/s: MISSED\n  speed  0.25 msg/s\n"
        );
        let value = json::parse(&verdict.json()).unwrap();
        assert_eq!(value.number("figures.0.median"), Ok(1234.5));
        assert_eq!(value.at("passed"), Some(&Value::Bool(false)));
        assert_eq!(value.text("figures.0.target"), Ok("at least 150,000 msg/s"));
        assert!(Verdict::broken("a", "no \"disk\"").show().contains("a: failed"));
        assert!(json::parse(&Verdict::broken("a", "no \"disk\"").json()).is_ok());
    }

    #[test]
    fn numbers_show_only_significant_digits() {
        for (value, text) in [
            (0.0, "0"),
            (0.756, "0.76"),
            (12.34, "12.3"),
            (999.6, "1,000"),
            (150_000.0, "150,000"),
            (-1234.0, "-1,234"),
            (1_234_567.8, "1,234,568"),
        ] {
            assert_eq!(number(value), text);
        }
    }
}
