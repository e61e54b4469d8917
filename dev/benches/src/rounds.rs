//! Compares candidates in interleaved rounds.
//!
//! Other load on the machine affects all candidates equally, so use the ratios, not the absolute values.

use std::fmt;

/// Returns the candidates of all rounds, with their indices. Each second round is reversed, so that none always runs first.
pub fn in_turns<T: Copy>(rounds: u8, candidates: &[T]) -> impl Iterator<Item = (usize, T)> {
    let count = candidates.len();
    let order = move |round| {
        (0..count).map(move |turn| if round % 2 == 0 { turn } else { count - 1 - turn })
    };
    (0..rounds).flat_map(order).map(|index| (index, candidates[index]))
}

/// A measured value.
#[derive(Debug, Clone)]
pub struct Metric {
    name: &'static str,
    digits: usize,
}

impl Metric {
    /// `digits` is the number of decimals to print.
    #[must_use]
    pub const fn new(name: &'static str, digits: usize) -> Self {
        Self { name, digits }
    }
}

/// A target for a ratio.
#[derive(Debug, Clone, Copy)]
pub struct Target {
    baseline: &'static str,
    metric: &'static str,
    bound: Bound,
}

#[derive(Debug, Clone, Copy)]
enum Bound {
    AtLeast(f64),
    AtMost(f64),
}

impl Target {
    /// The first candidate reaches at least `ratio` times the metric of `baseline`.
    #[must_use]
    pub const fn at_least(baseline: &'static str, metric: &'static str, ratio: f64) -> Self {
        Self { baseline, metric, bound: Bound::AtLeast(ratio) }
    }

    /// The first candidate needs at most `ratio` times the metric of `baseline`.
    #[must_use]
    pub const fn at_most(baseline: &'static str, metric: &'static str, ratio: f64) -> Self {
        Self { baseline, metric, bound: Bound::AtMost(ratio) }
    }
}

impl fmt::Display for Bound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AtLeast(ratio) => write!(f, "at least {ratio:.2}"),
            Self::AtMost(ratio) => write!(f, "at most {ratio:.2}"),
        }
    }
}

/// The results of a workload.
#[derive(Debug)]
pub struct Comparison {
    title: String,
    metrics: Vec<Metric>,
    candidates: Vec<(&'static str, Vec<Vec<f64>>)>,
    targets: Vec<Target>,
    /// The baselines of other candidates than the first, with those candidates.
    pairs: Vec<(&'static str, &'static str)>,
}

impl Comparison {
    /// Compares the first candidate with the others.
    pub fn new(
        title: impl Into<String>,
        metrics: Vec<Metric>,
        candidates: impl IntoIterator<Item = &'static str>,
    ) -> Self {
        let candidates = candidates.into_iter().map(|name| (name, Vec::new())).collect();
        Self { title: title.into(), metrics, candidates, targets: Vec::new(), pairs: Vec::new() }
    }

    /// Adds targets, which are printed next to the ratios.
    #[must_use]
    pub fn with_targets(mut self, targets: impl IntoIterator<Item = Target>) -> Self {
        self.targets.extend(targets);
        self
    }

    /// Compares `baseline` with `candidate`, in place of the first one.
    #[must_use]
    pub fn with_pair(mut self, candidate: &'static str, baseline: &'static str) -> Self {
        self.pairs.push((candidate, baseline));
        self
    }

    /// Records a round of a candidate, with one value for each metric.
    pub fn record(&mut self, candidate: usize, metrics: Vec<f64>) {
        assert_eq!(metrics.len(), self.metrics.len(), "{}", self.title);
        self.candidates[candidate].1.push(metrics);
    }

    fn column(&self, candidate: usize, metric: usize) -> Vec<f64> {
        self.candidates[candidate].1.iter().map(|round| round[metric]).collect()
    }

    fn ratios(&self, baseline: usize, metric: usize) -> Vec<f64> {
        let is_paired = |own| self.pairs.contains(&(own, self.candidates[baseline].0));
        let own = self.candidates.iter().position(|(name, _)| is_paired(name)).unwrap_or(0);
        let (postrider, baseline) = (self.column(own, metric), self.column(baseline, metric));
        // Both may be too small to measure.
        let ratio =
            |(postrider, baseline)| if postrider == baseline { 1.0 } else { postrider / baseline };
        postrider.into_iter().zip(baseline).map(ratio).collect()
    }

    fn target(&self, baseline: usize, metric: usize) -> Option<Bound> {
        let (baseline, metric) = (self.candidates[baseline].0, self.metrics[metric].name);
        let matches = |target: &&Target| target.baseline == baseline && target.metric == metric;
        self.targets.iter().find(matches).map(|target| target.bound)
    }
}

fn spread(mut metrics: Vec<f64>) -> [f64; 3] {
    metrics.sort_by(f64::total_cmp);
    match metrics[..] {
        [] => [f64::NAN; 3],
        [first, ..] => [first, metrics[metrics.len() / 2], metrics[metrics.len() - 1]],
    }
}

impl fmt::Display for Comparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.title)?;
        for (index, Metric { name, digits }) in self.metrics.iter().enumerate() {
            writeln!(f, "  {name:<32} {:>9} {:>9} {:>9}", "minimum", "median", "maximum")?;
            for (candidate, (named, _)) in self.candidates.iter().enumerate() {
                let [min, median, max] = spread(self.column(candidate, index));
                writeln!(
                    f,
                    "    {named:<30} {min:>9.digits$} {median:>9.digits$} {max:>9.digits$}"
                )?;
            }
            for (baseline, (named, _)) in self.candidates.iter().enumerate().skip(1) {
                let ratios = self.ratios(baseline, index);
                let [min, median, max] = spread(ratios.clone());
                write!(f, "    ratio to {named:<21} {min:>9.2} {median:>9.2} {max:>9.2}  rounds")?;
                for ratio in ratios {
                    write!(f, " {ratio:.2}")?;
                }
                match self.target(baseline, index) {
                    Some(bound) => writeln!(f, "; target: {bound}")?,
                    None => writeln!(f)?,
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reverses_each_second_round() {
        let (indices, names): (Vec<_>, String) = in_turns(3, &['a', 'b', 'c']).unzip();
        assert_eq!(indices, [0, 1, 2, 2, 1, 0, 0, 1, 2]);
        assert_eq!(names, "abccbaabc");
    }

    #[test]
    fn prints_the_ratio_of_each_round_with_its_target() {
        let targets = [Target::at_least("baseline", "per second", 0.92)];
        let metrics = vec![Metric::new("per second", 0)];
        let mut comparison =
            Comparison::new("race", metrics, ["postrider", "baseline"]).with_targets(targets);
        for (postrider, baseline) in [(10.0, 20.0), (30.0, 10.0), (10.0, 10.0)] {
            comparison.record(0, vec![postrider]);
            comparison.record(1, vec![baseline]);
        }
        assert_eq!(comparison.ratios(1, 0), [0.5, 3.0, 1.0]);
        assert_eq!(spread(comparison.ratios(1, 0)), [0.5, 1.0, 3.0]);
        let printed = comparison.to_string();
        assert!(printed.contains("rounds 0.50 3.00 1.00; target: at least 0.92"), "{printed}");
    }
}
