//! The confidence interval of a difference between two sets of samples.

pub(super) fn mean(samples: &[f64]) -> f64 {
    samples.iter().sum::<f64>() / samples.len() as f64
}

/// Half the width of Welch's interval for the difference of two means.
pub(super) fn margin(one: &[f64], other: &[f64], probability: f64) -> f64 {
    let mut variance = 0.0;
    let mut weights = 0.0;
    for samples in [one, other] {
        let centre = mean(samples);
        let count = samples.len() as f64;
        let squares: f64 = samples.iter().map(|sample| (sample - centre).powi(2)).sum();
        let of_mean = squares / (count - 1.0) / count;
        variance += of_mean;
        weights += of_mean.powi(2) / (count - 1.0);
    }
    if weights == 0.0 {
        return 0.0;
    }
    variance.sqrt() * t_quantile(probability / 2.0, variance.powi(2) / weights)
}

/// The value that Student's t exceeds with the probability `tail`: Hastings' approximation of the
/// normal quantile, and Wallace's transformation.
fn t_quantile(tail: f64, freedom: f64) -> f64 {
    let root = (-2.0 * tail.ln()).sqrt();
    let normal = root - (2.30753 + 0.27061 * root) / (1.0 + 0.99229 * root + 0.04481 * root * root);
    let scaled = normal * (8.0 * freedom + 3.0) / (8.0 * freedom + 1.0);
    (freedom * (scaled * scaled / freedom).exp_m1()).sqrt()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn t_quantiles_are_near_those_of_the_table() {
        for (tail, freedom, value) in
            [(0.025, 4.0, 2.776), (0.005, 8.0, 3.355), (0.0005, 18.0, 3.922)]
        {
            assert!((t_quantile(tail, freedom) / value - 1.0).abs() < 0.02, "{tail} {freedom}");
        }
    }
}
