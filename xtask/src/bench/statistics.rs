//! Computes the median and spread of benchmark samples.

/// Statistics over repeated measurements of one quantity.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct SampleSummary {
    pub median: f64,
    /// The range of the samples (maximum minus minimum), as a fraction of the median.
    pub spread: f64,
}

/// Computes the median and spread. Returns `None` if `values` is empty.
pub fn summarize(values: impl Iterator<Item = f64>) -> Option<SampleSummary> {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    let (first, last) = (values.first()?, values.last()?);
    let middle = values.len() / 2;
    let median = if values.len().is_multiple_of(2) {
        f64::midpoint(values[middle - 1], values[middle])
    } else {
        values[middle]
    };
    Some(SampleSummary {
        median,
        spread: if median == 0.0 {
            0.0
        } else {
            (last - first) / median
        },
    })
}

/// Returns the lower quartile, the median and the upper quartile, or `None` if `values` is empty.
pub fn quartiles(values: impl Iterator<Item = f64>) -> Option<[f64; 3]> {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    let median = summarize(values.iter().copied())?.median;
    let outer = values.len() / 4;
    Some([values[outer], median, values[values.len() - 1 - outer]])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outlier_changes_spread_but_not_median() {
        let summary = summarize([10.0, 11.0, 9.0, 10.0, 30.0].into_iter()).unwrap();
        assert_eq!((summary.median, summary.spread), (10.0, 2.1));
    }

    #[test]
    fn median_of_even_count_is_midpoint() {
        assert_eq!(summarize([1.0, 2.0].into_iter()).unwrap().median, 1.5);
        assert_eq!(summarize([].into_iter()), None);
    }
}
