//! The values of one metric, as components report them.

use swarmmq_replica::latency::Distribution;

/// Names and values of the labels of one sample.
pub type Labels = Vec<(&'static str, String)>;

/// The current values of one metric. Its type and meaning are in
/// `server/src/metrics/definitions.rs`.
#[derive(Clone, Debug, PartialEq)]
pub struct Metric {
    /// Name, with the unit.
    pub name: &'static str,
    /// One for each combination of labels. An age is given as its start, in milliseconds
    /// since 1970.
    pub samples: Vec<(Labels, f64)>,
    /// In place of `samples`, if it is a histogram.
    pub histograms: Vec<(Labels, Distribution)>,
}

impl Metric {
    /// A metric without values.
    pub fn new(name: &'static str) -> Self {
        Self { name, samples: Vec::new(), histograms: Vec::new() }
    }

    /// A metric without labels.
    pub fn of(name: &'static str, value: u64) -> Self {
        Self::known(name, Some(value as f64))
    }

    /// A metric without labels, whose value may be unknown.
    pub fn known(name: &'static str, value: Option<f64>) -> Self {
        Self {
            samples: Vec::from_iter(value.map(|value| (Labels::new(), value))),
            ..Self::new(name)
        }
    }

    /// A metric with one label.
    pub fn by(
        name: &'static str,
        label: &'static str,
        values: impl IntoIterator<Item = (impl ToString, f64)>,
    ) -> Self {
        Self { samples: labelled(label, values), ..Self::new(name) }
    }

    /// A histogram without labels.
    pub fn histogram(name: &'static str, values: Distribution) -> Self {
        Self { histograms: vec![(Labels::new(), values)], ..Self::new(name) }
    }

    pub(crate) fn histograms(
        name: &'static str,
        label: &'static str,
        values: impl IntoIterator<Item = (impl ToString, Distribution)>,
    ) -> Self {
        Self { histograms: labelled(label, values), ..Self::new(name) }
    }
}

fn labelled<T>(
    label: &'static str,
    values: impl IntoIterator<Item = (impl ToString, T)>,
) -> Vec<(Labels, T)> {
    values.into_iter().map(|(key, value)| (vec![(label, key.to_string())], value)).collect()
}
