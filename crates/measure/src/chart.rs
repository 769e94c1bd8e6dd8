//! Charts in SVG, readable on light and dark backgrounds: groups of horizontal bars, each with
//! a line from its minimum to its maximum, or series over time.

/// In pixels.
const WIDTH: f64 = 760.0;
const LABELS_WIDTH: f64 = 130.0;
const FIGURES_WIDTH: f64 = 70.0;
const BAR_HEIGHT: f64 = 16.0;
const BAR_PITCH: f64 = 20.0;
const SERIES_HEIGHT: f64 = 60.0;
const GROUP_GAP: f64 = 30.0;
const TITLE_PITCH: f64 = 16.0;
const TITLE_GAP: f64 = 10.0;
const COLOURS: [&str; 6] = ["#1a7f37", "#57ab5a", "#0969da", "#54aeff", "#bc4c00", "#8250df"];
const STYLE: &str = "text{font:12px sans-serif;fill:#24292f}.g{font-weight:bold}\
                     line{stroke:#8c959f;stroke-width:2}\
                     @media(prefers-color-scheme:dark){text{fill:#d0d7de}}";

/// One measured value.
#[derive(Clone, Debug)]
pub struct Bar {
    /// Stands before the bar.
    pub name: String,
    /// Bars with equal numbers have the same colour. There are six colours.
    pub colour: usize,
    /// An infinite value reaches the edge of the chart.
    pub value: f64,
    /// Minimum and maximum of the samples.
    pub range: (f64, f64),
    /// The value as it stands after the bar.
    pub text: String,
}

/// Bars that are compared with each other.
#[derive(Clone, Debug)]
pub struct Group {
    /// Stands above the bars.
    pub name: String,
    /// A group without bars is left out.
    pub bars: Vec<Bar>,
}

/// How a value becomes a length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scale {
    /// Starts at zero.
    Linear,
    /// Starts at the power of ten below the smallest value.
    Logarithmic,
}

/// Draws a chart below a title of one or more lines. Empty if there is no finite value.
pub fn draw(title: &str, groups: &[Group], scale: Scale) -> String {
    let ends =
        groups.iter().flat_map(|group| &group.bars).flat_map(|bar| [bar.range.0, bar.range.1]);
    let ends = ends.filter(|end| end.is_finite()).map(|end| end.max(1e-6));
    let Some((min, max)) = ends.clone().reduce(f64::min).zip(ends.reduce(f64::max)) else {
        return String::new();
    };
    let floor = 10f64.powf(min.log10().floor());
    let x = |value: f64| {
        let share = match scale {
            Scale::Linear => value / max,
            Scale::Logarithmic => (value.max(floor) / floor).ln() / (max / floor).ln().max(1e-9),
        };
        LABELS_WIDTH + (WIDTH - LABELS_WIDTH - FIGURES_WIDTH) * share.clamp(0.0, 1.0)
    };
    let (mut body, mut y) = (String::new(), 4.0);
    for line in title.lines() {
        body += &label(0.0, y, "", line);
        y += TITLE_PITCH;
    }
    y += TITLE_GAP;
    for group in groups.iter().filter(|group| !group.bars.is_empty()) {
        body += &label(0.0, y, " class=\"g\"", &group.name);
        y += BAR_PITCH;
        for bar in &group.bars {
            body += &bar.draw(x, y);
            y += BAR_PITCH;
        }
        y += GROUP_GAP - BAR_PITCH;
    }
    document(title, &body, y)
}

/// Draws named series one below the other, each as a line from zero to its maximum.
pub fn draw_series(title: &str, series: &[(&str, Vec<u64>)]) -> String {
    let (mut body, mut y) = (label(0.0, 4.0, "", title), TITLE_PITCH + TITLE_GAP);
    for (name, values) in series {
        let max = values.iter().copied().max().unwrap_or(0);
        body += &label(0.0, y, " class=\"g\"", &format!("{name}: 0 to {max}"));
        y += BAR_PITCH + SERIES_HEIGHT;
        let point = |(at, value): (usize, &u64)| {
            let x = WIDTH * at as f64 / (values.len() - 1).max(1) as f64;
            format!("{x:.1},{:.1} ", y - SERIES_HEIGHT * *value as f64 / max.max(1) as f64)
        };
        let points: String = values.iter().enumerate().map(point).collect();
        body += &format!(
            "<line x1=\"0\" x2=\"{WIDTH}\" y1=\"{y}\" y2=\"{y}\"/>\n\
             <polyline points=\"{points}\" fill=\"none\" stroke=\"{}\" stroke-width=\"2\"/>\n",
            COLOURS[2]
        );
        y += TITLE_GAP;
    }
    document(title, &body, y)
}

fn document(title: &str, body: &str, y: f64) -> String {
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {y:.0}\" role=\"img\">\n\
         <title>{}</title>\n<style>{STYLE}</style>\n{body}</svg>\n",
        escaped(title)
    )
}

impl Bar {
    fn draw(&self, x: impl Fn(f64) -> f64, y: f64) -> String {
        let width = (x(self.value) - LABELS_WIDTH).max(1.0);
        let (min, max, middle) = (x(self.range.0), x(self.range.1), y + BAR_HEIGHT / 2.0);
        format!(
            "{}<rect x=\"{LABELS_WIDTH}\" y=\"{y:.1}\" width=\"{width:.1}\" \
             height=\"{BAR_HEIGHT}\" fill=\"{}\"/>\n\
             <line x1=\"{min:.1}\" x2=\"{max:.1}\" y1=\"{middle:.1}\" y2=\"{middle:.1}\"/>\n{}",
            label(LABELS_WIDTH - 8.0, y, " text-anchor=\"end\"", &self.name),
            COLOURS[self.colour % COLOURS.len()],
            label(max + 6.0, y, "", &self.text)
        )
    }
}

/// Text in the row that begins at `y`.
fn label(x: f64, y: f64, attributes: &str, text: &str) -> String {
    format!("<text x=\"{x:.1}\" y=\"{:.1}\"{attributes}>{}</text>\n", y + 12.0, escaped(text))
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chart(values: &[f64], scale: Scale) -> String {
        let bar = |&value: &f64| Bar {
            name: "row".into(),
            colour: 0,
            value,
            range: (value, value),
            text: value.to_string(),
        };
        draw("t", &[Group { name: "a < b".into(), bars: values.iter().map(bar).collect() }], scale)
    }

    fn widths(svg: &str) -> Vec<f64> {
        let width = |rest: &str| rest.split('"').next().unwrap().parse().unwrap();
        svg.split(" width=\"").skip(1).map(width).collect()
    }

    #[test]
    fn bars_are_as_long_as_their_values_and_end_at_the_edge() {
        assert_eq!(
            widths(&chart(&[10.0, 20.0, f64::INFINITY], Scale::Linear)),
            [280.0, 560.0, 560.0]
        );
    }

    #[test]
    fn on_a_logarithmic_scale_a_factor_is_a_length() {
        assert_eq!(widths(&chart(&[10.0, 100.0, 1000.0], Scale::Logarithmic)), [1.0, 280.0, 560.0]);
    }

    #[test]
    fn names_cannot_break_the_picture_and_no_values_give_no_picture() {
        assert!(chart(&[1.0], Scale::Linear).contains("a &lt; b"));
        assert_eq!(chart(&[], Scale::Linear), "");
    }
}
