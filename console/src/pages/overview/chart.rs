//! A number with a small chart of its recent values.

use crate::{
    format,
    history::{Point, Series},
};

/// A short history is not stretched over more than this share of the chart.
const MIN_STEPS: usize = 15;

pub(super) struct Chart {
    pub(super) latest: String,
    pub(super) peak: String,
    pub(super) is_zero: bool,
    /// SVG paths in a box of 100 by 30. They have gaps where values are unknown.
    pub(super) line: String,
    pub(super) area: String,
}

impl Chart {
    pub(super) fn new(series: &Series, field: fn(&Point) -> Option<f64>) -> Self {
        let values = series.values(field);
        let peak = values.iter().flatten().copied().fold(0.0, f64::max);
        let step = 100.0 / values.len().saturating_sub(1).max(MIN_STEPS) as f64;
        let points = values.iter().enumerate().map(|(index, value)| {
            let x = 100.0 - (values.len() - 1 - index) as f64 * step;
            value.map(|value| (x, 29.0 - 27.0 * value / peak.max(1.0)))
        });
        let (mut line, mut area) = (String::new(), String::new());
        for run in points.collect::<Vec<_>>().split(Option::is_none) {
            let [Some((left, _)), .., Some((right, _))] = run else { continue };
            let run = run.iter().flatten().map(|(x, y)| format!("{x:.1},{y:.1}"));
            let run = run.collect::<Vec<_>>().join(" ");
            line.push_str(&format!("M{run}"));
            area.push_str(&format!("M{left:.1},30 {run} {right:.1},30Z"));
        }
        let latest = values.last().copied().flatten();
        let latest = latest.map_or_else(|| "–".to_owned(), number);
        Self { latest, peak: number(peak), is_zero: peak == 0.0, line, area }
    }
}

fn number(value: f64) -> String {
    if value < 10.0 && value.fract() != 0.0 {
        format!("{value:.1}")
    } else {
        format::count(value.round() as u64)
    }
}
